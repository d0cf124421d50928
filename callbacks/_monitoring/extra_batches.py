"""Take batches as training gets them, and compute their gradients without side effects."""

from __future__ import annotations

import copy
import random
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, TypeAlias

import numpy as np
import torch
from lightning.fabric.utilities.data import sized_len
from lightning.fabric.utilities.seed import pl_worker_init_function
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.states import RunningStage
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from lightning_sgd._inputs.errors import deliberate, foreign_code
from lightning_sgd._lightning.modules import attached_trainer, before_batch_transfer
from lightning_sgd._lightning.namespaces import copies
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.observer import TRAIN, VALIDATION, observer_of
from lightning_sgd._run.random_states import random_states, set_random_states
from lightning_sgd._tensors.batches import clone_batch
from lightning_sgd._tensors.devices import seed_torch, to_host
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.model_calls import loss_of
from lightning_sgd._tensors.samples import has_plain_batches, loader_batch_size
from lightning_sgd.callbacks._monitoring.generators import draws_unwatched, generators_kept
from lightning_sgd.callbacks._monitoring.module_state import iterator_in, module_state_kept
from lightning_sgd.data.resumable import RepeatableSampler, ResumableDataLoader
from lightning_sgd.sampling.priority_loader import PriorityDataLoader
from lightning_sgd.sampling.priority_sampler import PrioritySampler

LossFunction: TypeAlias = Callable[[LightningModule, Any], Tensor]

BACKOFF = 16.0
"""Divides the loss scale after an overflow; more than a GradScaler's 2, because every try takes a pass."""
SINGLE_LOADER = "pass a single `DataLoader` over a map-style data set to `fit`"

_TORCH_LAYERS = _NormBase, nn.RNNBase, nn.MultiheadAttention, nn.RReLU
_DROPOUT = re.compile("Drop|StochasticDepth")


def seed_transforms(seed: int, devices: Iterable[torch.device]) -> None:
    """Make random transforms repeat at every measurement; the monitor restores the RNG states afterwards."""
    seed_torch(seed, devices)
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002  # the generator that transforms draw from


class NeedsLossFunction(str):
    """An obstacle that a ``loss_fn`` would remove."""

    __slots__ = ()


def obstacle_to_extra_batches(
    trainer: Trainer,
    pl_module: LightningModule,
    loss_fn: LossFunction | None,
    can_keep: bool = False,
) -> str | None:
    """Return why batches cannot be drawn, or kept from training, or have no known loss, with a remedy."""
    if loss_fn is None and not pl_module.automatic_optimization:
        return NeedsLossFunction("manual optimization requires `loss_fn`")
    takes_iterator = is_param_in_hook_signature(
        pl_module.training_step, "dataloader_iter", explicit=True
    )
    if loss_fn is None and takes_iterator:
        return NeedsLossFunction("`training_step` takes an iterator, which requires `loss_fn`")
    if not can_draw(trainer.train_dataloader) and (takes_iterator or not can_keep):
        return f"extra batches cannot be drawn from a stream or from other kinds of loaders; {SINGLE_LOADER}"
    kind = iterator_in(pl_module) if loss_fn is None else None
    if kind is not None:
        return NeedsLossFunction(
            f"the module holds a {kind}, which an extra pass would advance irreversibly; set `loss_fn`"
        )
    return None


def can_draw(loader: object) -> bool:
    """Return whether a loader can be read a second time without disturbing training."""
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def draws_from_all_rows(trainer: Trainer, loader: DataLoader[Any]) -> bool:
    """Return whether training takes batches from all rows of the data set alike, and any process can read these."""
    if trainer.overfit_batches or _has_worker_init(loader):  # type: ignore[attr-defined]  # set by a connector
        return False
    sampler = _sampler(loader)
    length = sized_len(loader.dataset)
    if isinstance(loader, PriorityDataLoader) or type(sampler) is PrioritySampler:
        return True
    if not has_plain_batches(loader):
        return False
    if type(sampler) is DistributedSampler:
        return sized_len(sampler.dataset) == length
    known = type(sampler) in (RandomSampler, RepeatableSampler, SequentialSampler)
    return known and len(sampler.data_source) == length


def extra_batches(
    trainer: Trainer,
    loader: DataLoader[Any],
    size: int | None,
    num_each: int,
    generator: torch.Generator,
) -> Generator[Any, None, None]:
    """Yield this rank's share of the batches, on its device.

    Where training takes all rows alike, rows are drawn with replacement, by a generator that is equal on all ranks:
    every rank draws every batch, but loads only its own. Otherwise the batches are those of another iteration of the
    user's loader, with its samplers, workers, and whatever a subclass does; one that forms its own batches ignores
    ``size``.
    """
    length = len(loader.dataset)  # type: ignore[arg-type]  # map-style
    num = num_each * trainer.world_size
    draws = (torch.randint(length, (size or 0,), generator=generator).tolist() for _ in range(num))
    yield from _own_share(trainer, loader, size, num_each, draws)


def spread_batches(
    trainer: Trainer, loader: DataLoader[Any], max_batches: int
) -> Generator[Any, None, None]:
    """Yield this rank's share of batches that are spread evenly over the data set, on its device.

    Where training takes all rows alike, these are the same rows at every call, each of them once, and all of them if
    an epoch has no more batches than that. Otherwise they are those of another iteration of the user's loader.
    ``max_batches`` counts all ranks together, and is rounded up to the same number on each.
    """
    size = loader_batch_size(loader)
    num_ranks = trainer.world_size
    length = len(loader.dataset)  # type: ignore[arg-type]  # map-style
    if size is not None and draws_from_all_rows(trainer, loader):
        num_all = -(-length // size)
    else:
        num_all = int(min(trainer.num_training_batches, max_batches)) * num_ranks
    num = min(max_batches, num_all)
    num_each = -(-num // num_ranks)
    # Every n-th row, so that a batch has all classes where the data set is sorted. The same number on every rank, as
    # batch normalisation over ranks needs it, by taking some batches twice.
    draws = (
        list(range(number % num * num_all // num, length, num_all))
        for number in range(num_each * num_ranks)
    )
    yield from _own_share(trainer, loader, size, num_each, draws)


def _own_share(
    trainer: Trainer,
    loader: DataLoader[Any],
    size: int | None,
    num_each: int,
    draws: Iterable[list[int]],
) -> Iterator[Any]:
    """Yield as many batches as each rank takes: of these rows, or of the loader itself where rows mean nothing."""
    if not draws_from_all_rows(trainer, loader):
        for batch in islice(_iteration(trainer, loader, size), num_each):
            yield prepare_batch(batch, trainer)
        return
    for number, rows in enumerate(draws):
        if number % trainer.world_size == trainer.global_rank:
            yield prepare_batch(load_samples(loader, rows), trainer)


def _iteration(trainer: Trainer, loader: DataLoader[Any], size: int | None) -> Iterator[Any]:
    """Yield the batches of a copy of the loader, epoch after epoch; of complete batches if there are any."""
    if isinstance(loader, PriorityDataLoader):  # a copy would consume the draws of training
        loader = loader.without_priorities(shuffle=True)
    clone = _independent_copy(loader)
    if size is not None and has_plain_batches(loader):
        sampler = _sampler(loader)
        is_enough = not hasattr(sampler, "__len__") or size <= len(sampler)
        own = vars(clone)
        own["batch_sampler"] = BatchSampler(sampler, size, drop_last=is_enough)
        if isinstance(clone, ResumableDataLoader):  # keeps a reference to the old one
            clone._indices.indices = own["batch_sampler"]
    # With `overfit_batches` training sees no others.
    last = int(trainer.num_training_batches) if trainer.overfit_batches else None  # type: ignore[attr-defined]  # set by a connector
    is_empty = False
    while not is_empty:
        is_empty = True
        with foreign_code:
            for batch in islice(clone, last):
                is_empty = False
                yield batch
        if last is not None:
            # The same batches would come again, and gradients that repeat look like noise that does not exist.
            return


def _independent_copy(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Copy a loader, and those that it wraps, so that an iteration does not reset the workers of training."""
    clone = copy.copy(loader)
    if isinstance(clone, ResumableDataLoader):
        clone._indices = copy.copy(clone._indices)
    # Not by assignment, which DataLoader forbids after construction.
    own = vars(clone)
    own |= {name: _independent_copy(x) for name, x in own.items() if isinstance(x, DataLoader)}
    own["_iterator"] = None
    own["persistent_workers"] = False
    return clone


def _sampler(loader: DataLoader[Any]) -> Any:
    # Where the user gives a batch sampler, `loader.sampler` is not in use.
    return getattr(loader.batch_sampler, "sampler", loader.sampler)


def _has_worker_init(loader: DataLoader[Any]) -> bool:
    """Return whether workers prepare something that the data set needs; Lightning's function only seeds them."""
    function: Any = loader.worker_init_fn
    if isinstance(function, partial):
        function = function.func
    return loader.num_workers > 0 and function not in (None, *copies(pl_worker_init_function))


def gradient_of(
    trainer: Trainer, module: LightningModule, batch: Any, loss_fn: LossFunction | None
) -> list[Tensor] | None:
    """Compute the gradient of each trained parameter; zero for parameters that the loss does not use.

    By ``torch.autograd.grad``, which leaves ``.grad`` and the hooks of DDP alone. ``None`` where the step skips the
    batch, as Lightning allows.

    With a GradScaler the loss is scaled as in training, and all ranks must call this together. A pass that overflows is
    repeated with a lower scale: dropping it would hide the largest gradients. The scaler's state does not change.
    """
    scale = loss_scale(trainer)
    device = trainer.strategy.root_device
    while scale > 1:
        states = random_states(device)
        found = _gradient_at_scale(trainer, module, clone_batch(batch), loss_fn, scale)
        # Ranks repeat together, because a pass may contain collectives.
        if not reduce_max(trainer, [float(not _is_finite(found or []))])[0]:
            return found
        set_random_states(states, device)  # for the same dropout masks
        found = None
        scale = max(scale / BACKOFF, 1.0)
    return _gradient_at_scale(trainer, module, batch, loss_fn, scale)


def loss_scale(trainer: Trainer) -> float:
    """Return the factor by which a GradScaler multiplies the loss, or 1; this waits for the device."""
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return 1.0 if scaler is None else float(scaler.get_scale())


def _is_finite(gradients: list[Tensor]) -> bool:
    # By sums, which sparse tensors have too.
    return all(each.isfinite() for each in to_host([gradient.sum() for gradient in gradients]))


@torch.enable_grad()
def _gradient_at_scale(
    trainer: Trainer,
    module: LightningModule,
    batch: Any,
    loss_fn: LossFunction | None,
    scale: float,
) -> list[Tensor] | None:
    params = [param for param in module.parameters() if param.requires_grad]
    loss = compute_loss(trainer, module, batch, loss_fn)
    if loss is None:
        return None
    found: Sequence[Tensor | None]
    if not _has_reentrant_checkpoint(loss):
        with foreign_code:
            found = torch.autograd.grad(scale * loss, params, allow_unused=True)
    else:
        # Such a checkpoint knows only `backward`. Its gradients go to other leaves that share the memory of the
        # parameters, so that neither `.grad` nor hooks of the parameters see anything.
        leaves = [nn.Parameter(param.detach()) for param in params]
        with _replaced(module, dict(zip(params, leaves, strict=True))):
            loss = compute_loss(trainer, module, batch, loss_fn)
            if loss is None:
                return None
            with foreign_code:
                (scale * loss).backward()
        found = [leaf.grad for leaf in leaves]
    gradients = [
        torch.zeros_like(param) if gradient is None else gradient.detach()
        for param, gradient in zip(params, found, strict=True)
    ]
    # Not in place: autograd may return one tensor for two parameters.
    return gradients if scale == 1 else [gradient / scale for gradient in gradients]


@torch.no_grad()
def forward_pass(trainer: Trainer, module: LightningModule, batch: Any) -> None:
    """Run a training step without gradients, for what it changes in the module."""
    with trainer.precision_plugin.train_step_context():
        _training_loss(module, batch)


@foreign_code
def compute_loss(
    trainer: Trainer, module: LightningModule, batch: Any, loss_fn: LossFunction | None
) -> Tensor | None:
    """Make the forward pass of training, with its precision; ``None`` where the step skips the batch."""
    with torch.enable_grad(), trainer.precision_plugin.train_step_context():
        return loss_fn(module, batch) if loss_fn else _training_loss(module, batch)


def _has_reentrant_checkpoint(loss: Tensor) -> bool:
    """Return whether the graph has a part that is computed again in ``backward``, and hides its parameters."""
    waiting = [loss.grad_fn]
    seen = set()
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if node.name() == "CheckpointFunctionBackward":
            return True
        waiting += [following for following, _ in node.next_functions]
    return False


@contextmanager
def _replaced(module: nn.Module, replacements: dict[nn.Parameter, nn.Parameter]) -> Iterator[None]:
    places = [
        (part, name, param)
        for part in module.modules()
        for name, param in part._parameters.items()
        if param in replacements
    ]
    try:
        for part, name, param in places:
            setattr(part, name, replacements[param])  # which recurrent layers notice
        yield
    finally:
        for part, name, param in places:
            setattr(part, name, param)


@contextmanager
def side_effect_free(
    module: LightningModule,
    train_mode: bool,
    loader: DataLoader[Any] | None = None,
    loss_fn: LossFunction | None = None,
) -> Iterator[None]:
    """Set up the conditions of a training step; restore afterwards what passes change, and discard what they log.

    With ``train_mode`` each submodule has the mode of the last training step, and otherwise evaluation mode.
    """
    trainer = attached_trainer(module)
    observer = observer_of(trainer)
    modes = {}
    owners = []
    if observer is not None:
        modes = observer.modes
        owners = observer.preprocessors(TRAIN) + observer.preprocessors(VALIDATION)
    datamodule = getattr(trainer, "datamodule", None)
    code = loader, loss_fn, datamodule, *getattr(trainer, "callbacks", ())
    source = None if loader is None else datamodule
    with (
        module_state_kept(module, loader, owners, source),
        generators_kept(module, *code),
        Patches() as patches,
    ):
        patches.replace(module, "log", _log_nothing)
        patches.replace(module, "log_dict", _log_nothing)
        if trainer is not None:  # steps and transfer hooks branch on `trainer.training`
            patches.replace(trainer.state, "stage", RunningStage.TRAINING)
        for part in module.modules():
            part.training = train_mode and modes.get(part, part.training)
        yield


def evaluate_layers(module: nn.Module) -> None:
    """Put normalization and dropout layers in evaluation mode; other modules may branch on theirs."""
    for part in module.modules():
        is_dropout = not part._modules and _DROPOUT.search(type(part).__name__)
        if is_dropout or isinstance(part, _TORCH_LAYERS):
            part.training = False


def _log_nothing(*_: Any, **__: Any) -> None:
    pass


def _training_loss(module: LightningModule, batch: Any) -> Tensor | None:
    step: Callable[..., Any] = module.training_step
    takes_index = is_param_in_hook_signature(step, "batch_idx", min_args=2)
    output = step(batch, 0) if takes_index else step(batch)
    loss = loss_of(output)
    if loss is not None and not isinstance(loss, Tensor):
        raise deliberate(
            TypeError(
                f"Expected `training_step` to return a loss, got {type(loss).__name__}. Give `loss_fn`, a function of "
                "module and batch."
            )
        )
    return loss


@foreign_code
def load_samples(loader: DataLoader[Any], indices: list[int]) -> Any:
    """Load a batch of these samples as a worker of the loader does."""
    dataset: Any = loader.dataset
    reads_batches = getattr(loader, "reads_batches", False)
    whole = dataset.__getitem__ if reads_batches else getattr(dataset, "__getitems__", None)
    with draws_unwatched():
        return loader.collate_fn(whole(indices) if whole else [dataset[index] for index in indices])


@foreign_code
def prepare_batch(batch: Any, trainer: Trainer) -> Any:
    """Turn a loaded batch into what the step receives, inside :func:`side_effect_free`."""
    batch = to_device(batch, trainer)
    observer = observer_of(trainer)
    return observer.preprocess(batch) if observer else batch


def to_device(batch: Any, trainer: Trainer) -> Any:
    """Transfer a batch as the training loop does: convert its precision, and run the batch-transfer hooks."""
    batch = trainer.precision_plugin.convert_input(batch)
    batch = before_batch_transfer(trainer.lightning_module, batch)
    return trainer.strategy.batch_to_device(batch, dataloader_idx=0)
