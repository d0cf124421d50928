"""Estimate the noise scale from the gradients that the training steps compute anyway.

The noise scale moves on to a later source if its estimate of the squared gradient norm ‖G‖² is significantly negative.
From step 100 on, it also gives up successive steps if their noise scale is below the batch size, and their correction
for the updates exceeds a quarter of the variance. It gives them up at any step if the weights oscillate.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, cast

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_sgd._run.length import num_training_steps
from lightning_sgd._run.message import MessageLike
from lightning_sgd._tensors.distributed import reduce_max, reduce_sum
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.callbacks._monitoring.extra_batches import can_draw, draws_from_all_rows
from lightning_sgd.callbacks._monitoring.recorders._batch_sources import (
    MIN_MOMENTUM,
    Microbatches,
    Ranks,
    Source,
    Successive,
    momentum_of,
)
from lightning_sgd.callbacks._monitoring.recorders.example_source import Examples
from lightning_sgd.callbacks._monitoring.recorders.recorder import (
    ModuleIndex,
    NoiseEstimate,
    Recorder,
    inverse_loss_scale,
    samples_by_loader,
    trained_by,
)
from lightning_sgd.callbacks._monitoring.recorders.taps import Taps
from lightning_sgd.callbacks._monitoring.replicas import is_synchronous
from lightning_sgd.data.effective_batch import samples_per_step
from lightning_sgd.functional.noise.noise_scale import GradientNoise, with_replacement
from lightning_sgd.functional.noise.step_noise import NUM_MOMENTS, mean_noise, moments_of
from lightning_sgd.functional.precision import widest_dtype

NUM_INDEXED = 16
"""Steps after which layers that were added to the module are noticed."""
MAX_WAITING = 64
"""Steps whose terms wait on the device, because the moments of many take as few kernels as those of one."""
SAVED = "is_settled stride names batch_size num_steps num_recorded _num_pending"
_SOURCES = {kind.name: kind for kind in (Ranks, Microbatches, Successive, Examples)}


class NoiseRecorder(Recorder):
    """Sum estimates of Tr(Σ) and ‖G‖² over training steps, from the first source that is valid.

    ``can_draw_batches`` tells whether extra passes could draw batches, which then go before per-example gradients.

    Attributes:
        batch_size: Samples of the largest batch since the last estimate; in manual optimization, of all batches
            of a step.
        rejected: By source, why this run has contradicted its assumptions.
    """

    def __init__(
        self,
        num_coordinates: int | None,
        by_layer: bool,
        seed: int,
        can_draw_batches: Callable[[Trainer], bool],
    ) -> None:
        self.num_coordinates = num_coordinates
        self.by_layer = by_layer
        self.seed = seed
        self.is_settled = False
        self._is_tapped = False
        self._misses_backward = False
        self.names: list[str] = []
        self.rejected: dict[str, str] = {}
        self._source: Source | None = None
        self._taps = Taps()
        self._can_draw = can_draw_batches
        self._index: ModuleIndex | None = None
        self.batch_size = 0
        self._num_pending = 0
        self._stale_at = 0
        # These describe the step and the batch in progress.
        self._num_batches = 0
        self._size = 0
        self._began_at = 0
        self._first_step: int | None = None  # decides on the coordinates
        self._params: dict[str, nn.Parameter] = {}
        self._owners: dict[str, int] = {}
        self._staged: dict[str, Tensor] = {}  # gradients that no optimizer has taken yet
        self._stepped: dict[str, Tensor] = {}
        self._moments: Tensor | None = None
        self._waiting: list[Tensor] = []  # the terms that `_moments` lacks

    @property
    def source(self) -> str | None:
        """The name of the source, once it is chosen."""
        return self._source.name if self._source else None

    @property
    def hook_seconds(self) -> float:
        """Time spent in hooks on tensors and modules."""
        return self._taps.seconds

    def describe(self, trainer: Trainer) -> MessageLike:
        """Name the source."""
        return self._source.words if self._source else "the gradients of the training steps"

    def has_sample(self, trainer: Trainer, is_final: bool) -> bool:
        """Return whether a step gave terms since the last estimate."""
        return self._num_pending > 0

    def remedy(self, can_take_passes: bool) -> str:
        """Name extra passes, unless they are impossible or were no option for ``auto`` either."""
        if can_take_passes and self.source != Examples.name:
            return "`source='extra', num_batches=64, max_overhead=1`"
        return ""

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:
        """Choose the source, and attach hooks if this step is recorded."""
        module = trainer.lightning_module
        self._began_at = trainer.global_step
        self._num_batches += 1
        self.remove_hooks()  # of a batch that the module skipped
        self._is_tapped = False
        first = self._source.first_step(self.num_steps, self.stride) if self._source else 0
        if first is None:
            self._first_step = None
            return
        if self._index is None or not self.is_settled or self.num_steps >= self._stale_at:
            self._index = ModuleIndex(module)
            self._stale_at = self.num_steps + NUM_INDEXED
        params = self._index.trainable()
        self._params = params
        if not params or any(map(is_lazy, params.values())):
            return
        kind = self._choose(trainer, self._index)
        if kind is None:
            return
        has_new_kind = type(self._source) is not kind
        if has_new_kind:
            self.is_settled = False
        if has_new_kind or list(params) != self.names:
            self._source = kind(self.num_coordinates)
            self.names = list(params)
            self._clear_sums()
        assert self._source is not None
        if first != self._first_step:
            self._source.rows = []
            self._first_step = first
        if not module.automatic_optimization:
            owners = {id(p): id(x.param_groups) for x in trainer.optimizers for p in trained_by(x)}
            self._owners |= {name: owners[id(p)] for name, p in params.items() if id(p) in owners}
        sizes = samples_by_loader(batch, trainer.train_dataloader)
        self._size = sum(sizes)
        self._is_tapped = True
        self._source.attach(trainer, self._taps, self._index, sizes, self.seed + 7919 * first)

    def before_backward(self, trainer: Trainer, loss: Tensor | None = None) -> None:
        """Start recording; other callbacks may compute gradients of their own before."""
        if self._is_tapped and self._source and loss is not None and not self.is_settled:
            self._source.before_backward(loss)
        self._taps.is_recording = self._is_tapped
        for name, part in self._staged.items():  # forget what `zero_grad` has discarded
            gradient = self._params[name].grad
            part.mul_(0 if gradient is None else local_part(gradient).any())

    def after_backward(self, trainer: Trainer) -> None:
        """Stop recording, and undo Lightning's division of the loss and the scale of a GradScaler."""
        self._taps.stop()
        if is_automatic := trainer.lightning_module.automatic_optimization:
            self.remove_hooks()  # before other callbacks see them
        if not self._is_tapped or self._source is None:
            return
        if not (parts := self._source.collect(trainer, self._params)):
            return
        factor = trainer.accumulate_grad_batches * inverse_loss_scale(trainer)
        if is_automatic:  # the later passes of LBFGS are at other weights
            self._stepped = self._stepped or {"": self._source.join(parts) * factor}
            return
        for name, part in parts.items():
            self._staged[name] = self._staged.get(name, 0) + part * factor

    def before_step(self, trainer: Trainer, optimizer: Optimizer) -> None:
        """In manual optimization, keep the gradients that this optimizer takes."""
        if trainer.lightning_module.automatic_optimization:
            return
        if self._is_tapped and not (self.is_settled or self._staged or self._stepped):
            self._misses_backward = any(p.grad is not None for p in trained_by(optimizer))
        for name in list(self._staged):
            if self._owners.get(name) == id(optimizer.param_groups):
                self._stepped.setdefault(name, self._staged.pop(name))

    def end_batch(self, trainer: Trainer) -> None:
        """Add the batch to its step, and a complete step to the sums."""
        self.remove_hooks()
        parts, self._stepped = self._stepped, {}
        self._staged = {}
        num_stepped = trainer.global_step - self._began_at
        if self._is_tapped and self._source is not None:
            num = 1 if trainer.lightning_module.automatic_optimization else self._num_batches
            self.batch_size = max(self.batch_size, num * self._size)
            row = parts[""] if "" in parts else self._source.join(parts)
            size = self._size if parts else 0
            terms = self._source.add(trainer, row, size, num_stepped > 0, self.stride)
            if terms is not None:
                self._add(terms, self._source.widths)
            self.num_recorded += num_stepped > 0
            if self.source == Successive.name and num_stepped not in (0, len(trainer.optimizers)):
                self._reject("the optimizers do not step once per batch")
            elif not self.is_settled:
                self._settle(trainer, self._source)
        if num_stepped:
            self.num_steps += 1
            self._num_batches = 0

    def remove_hooks(self) -> None:
        """Leave the module as it was."""
        self._taps.remove()

    def review(self, trainer: Trainer, pooled: GradientNoise, is_small: bool) -> bool:
        """Return whether the pooled estimates are valid, and otherwise reject their source; a collective.

        ``is_small`` means that the gradient outweighs its noise, which an error in ‖G‖² then distorts.
        """
        assert self._source is not None
        is_negative = pooled.gradient_sq < -4 * math.sqrt(pooled.var_gradient_sq)
        is_suspect = is_negative or self._source.is_distorted(trainer, is_small)
        if is_suspect and self._source.contradiction:
            self._reject(self._source.contradiction)
        return self._source is not None

    def estimate_noise(self, trainer: Trainer, is_final: bool) -> NoiseEstimate | None:
        """Return the means since the last call; a collective."""
        noises = self._take(trainer)
        is_same = self._source is not None and self._source.has_same_data(trainer)
        size, differs = reduce_max(trainer, [self.batch_size, float(not is_same)])
        self.batch_size = 0
        if not noises:
            return None
        loader: Any = trainer.train_dataloader
        if (
            can_draw(loader)
            and draws_from_all_rows(trainer, loader)
            and not getattr(loader.sampler, "replacement", False)
        ):
            noises = {name: with_replacement(x, len(loader.dataset)) for name, x in noises.items()}
        batch_size = samples_per_step(trainer, int(size))
        basis = [str(self.source), *self.names]
        return NoiseEstimate(trainer.global_step, noises, batch_size, basis, not differs)

    def _take(self, trainer: Trainer) -> dict[str, GradientNoise]:
        if self._source is not None and (reason := self._source.check(trainer)):
            self._reject(reason)
            return {}
        self.trouble = Recorder.trouble
        keys = ["", *(self.names if self.by_layer else ())]
        device = trainer.strategy.root_device
        moments = torch.zeros(NUM_MOMENTS, len(keys), dtype=widest_dtype(device), device=device)
        self._add_waiting()
        if self._moments is not None:
            moments += self._moments.to(moments)
        if self._source is not None and not self._source.is_shared:
            reduce_sum(moments, trainer.world_size)
        self._clear_sums()
        columns = zip(keys, moments.mT.tolist(), strict=True)
        return {key: mean_noise(x) for key, x in columns if x[0] and (any(x[1:]) or not key)}

    def state_dict(self) -> dict[str, Any]:
        self._add_waiting()
        return {
            **{name.lstrip("_"): getattr(self, name) for name in SAVED.split()},
            "source": self.source,
            "first_step": self._first_step,
            **(self._source.state_dict() if self._source else {"earlier": []}),
            **({"rejected": dict(self.rejected)} if self.rejected else {}),
            "moments": None if self._moments is None else self._moments.cpu(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`; the unchecked per-example sums in a checkpoint of 0.2.0 are dropped."""
        for name in SAVED.split():
            setattr(self, name, state_dict[name.lstrip("_")])
        self._first_step = state_dict.get("first_step", 0)
        self._moments = state_dict["moments"]
        self._waiting = []
        self.rejected = dict(state_dict.get("rejected", {}))
        if (kind := _SOURCES.get(state_dict["source"])) is not None:
            self._source = kind(self.num_coordinates)
            self._source.load_state_dict(state_dict)
        else:
            self._clear_sums()

    def _choose(self, trainer: Trainer, index: ModuleIndex) -> type[Source] | None:
        """Return the source for this step, or set ``obstacle``."""
        norms = [each for each in index.batch_norms if each.training or each.running_mean is None]
        if trainer.world_size > 1 and any(isinstance(each, nn.SyncBatchNorm) for each in norms):
            self.obstacle = "SyncBatchNorm makes the gradients of all ranks depend on each other"
            return None
        if trainer.world_size > 1 and is_synchronous(trainer):
            if samples_per_step(trainer, 1) >= trainer.world_size * trainer.accumulate_grad_batches:
                return Ranks
            self.obstacle = "tensor-parallel ranks compute parts of one gradient"
            return None
        if trainer.accumulate_grad_batches > 1:
            return Microbatches
        is_new = self._source is None and not self.rejected
        if momentum_of(trainer) < MIN_MOMENTUM:
            reason = "a step has one gradient, and the optimizer no heavy-ball momentum"
            if is_new and self._can_draw(trainer):
                self.obstacle = reason
                return None
        elif self.source != Successive.name and num_training_steps(trainer) < 3:
            reason = "the run has fewer than 3 steps"
        elif not (reason := self.rejected.get(Successive.name, "")):
            return Successive
        coupled = norms and "batch normalization makes the examples of a batch depend on each other"
        if not (other := coupled or self.rejected.get(Examples.name)):
            return Examples
        self.obstacle = f"{reason}, and {other}"
        return None

    def _reject(self, reason: str) -> None:
        """Drop the source and its sums; the next step chooses another one, or sets ``obstacle``."""
        self.rejected[str(self.source)] = reason
        self.trouble = reason
        self._source = None
        self._clear_sums()
        self.is_settled = False

    def _settle(self, trainer: Trainer, source: Source) -> None:
        """Check the source's first batch on all ranks."""
        flags = [float(not self._size), float(self._misses_backward)]
        is_uncounted, misses_backward = reduce_max(trainer, flags)
        if is_uncounted:
            self.obstacle = "the samples of a training batch cannot be counted"
        elif misses_backward:
            self.obstacle = "the step computes its gradients without `self.manual_backward`"
        elif reason := source.check(trainer):
            self._reject(reason)
            assert self._index is not None
            self._choose(trainer, self._index)  # now, for this may be the last step
        else:
            self.is_settled = True

    def _add(self, terms: Tensor, widths: dict[str, int]) -> None:
        layers = terms.split(list(widths.values()), dim=1) if self.by_layer else ()
        self._waiting.append(torch.stack([x.sum(1) for x in (terms, *layers)], dim=1))
        self._num_pending += 1
        if len(self._waiting) >= MAX_WAITING:
            self._add_waiting()

    def _add_waiting(self) -> None:
        if not self._waiting:
            return
        steps = moments_of(torch.stack(self._waiting))
        earlier = 0 if self._moments is None else self._moments.to(steps)
        # One step after the other, so that the rounding does not depend on when this is called.
        self._moments = cast("Tensor", sum(steps, earlier))
        self._waiting = []

    def _clear_sums(self) -> None:
        self._moments = None
        self._waiting = []
        self._num_pending = 0
