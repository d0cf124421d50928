"""Estimate the noise scale from the gradients of whole batches that the training steps compute anyway."""

from __future__ import annotations

import math
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import SGD, Adam, AdamW, Optimizer

from lightning_sgd._run._message import detail
from lightning_sgd._tensors._rendezvous import reduce_step
from lightning_sgd._tensors.distributed import reduce_max, reduce_sum
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.callbacks._monitoring.recorders.recorder import (
    ModuleIndex,
    Recorder,
    count_samples,
    flat_gradient,
    inverse_loss_scale,
    trained_by,
)
from lightning_sgd.callbacks._monitoring.recorders.taps import Taps
from lightning_sgd.callbacks._monitoring.replicas import is_synchronous
from lightning_sgd.data.effective_batch import samples_per_step
from lightning_sgd.functional.noise._sparse import _sketch
from lightning_sgd.functional.noise.gradient_sample import flattened, num_reals
from lightning_sgd.functional.noise.noise_scale import GradientNoise
from lightning_sgd.functional.noise.step_noise import (
    NUM_MOMENTS,
    batch_terms,
    mean_noise,
    moments_of,
    stride_for,
    strided,
    successive_terms,
)
from lightning_sgd.functional.precision import accumulation_dtype, widest_dtype

MIN_MOMENTUM = 0.5
"""Below this, successive gradients are too far apart to be extrapolated."""
NUM_INDEXED = 16
"""Steps after which layers that were added to the module are noticed."""
SAVED = "is_settled stride names batch_size num_steps num_recorded _num_pending"


class _Microbatches:
    """Compare the gradients that one step accumulates."""

    name, words = "microbatches", "the gradients of the micro-batches of the training steps"
    is_shared = False  # whether all ranks compute the same terms

    def __init__(self) -> None:
        self.rows: list[Tensor] = []  # that later batches are compared with

    def first_step(self, step: int, stride: int) -> int | None:
        """Return the first of the steps that are recorded with this one; ``None`` if it is skipped."""
        return None if step % stride else step

    def add(
        self, trainer: Trainer, row: Tensor, size: int, has_stepped: bool, stride: int
    ) -> Tensor | None:
        """Return the terms by coordinate that a batch completes, if any; ``size`` is 0 without a gradient."""
        counts = [row.new_full((1,), each) for each in (1.0, 1 / max(size, 1))]
        sums = sum(self.rows, torch.cat([row, row.square(), *counts]) * bool(size))
        self.rows = [] if has_stepped else [sums]
        if not has_stepped:
            return None
        if self.is_shared:
            reduce_step([(sums, None)], stride)
        total, squares = sums[:-2].view(2, -1)
        return batch_terms(total, squares, sums[-2], sums[-1])


class _Ranks(_Microbatches):
    """Compare the gradients of all ranks and micro-batches, with one small all-reduce per recorded step."""

    name, words, is_shared = "ranks", "the gradients of each rank in the training steps", True


class _Successive(_Microbatches):
    """Compare each rank's gradients of three successive steps."""

    name, words = "successive", "successive training steps" + detail(", corrected for momentum")

    def first_step(self, step: int, stride: int) -> int | None:
        length, period = (32, 32) if stride == 1 else (8, 8 * stride)
        return step - step % period if step % period < length else None

    def add(
        self, trainer: Trainer, row: Tensor, size: int, has_stepped: bool, stride: int
    ) -> Tensor | None:
        if not has_stepped:
            return None
        rows = [*(each.to(row.device) for each in self.rows), row if size else row * math.nan]
        self.rows = rows[-2:]
        return successive_terms(rows, _momentum(trainer), size) if len(rows) == 3 else None


_SOURCES = {kind.name: kind for kind in (_Ranks, _Microbatches, _Successive)}


class NoiseRecorder(Recorder):
    """Sum estimates of Tr(Σ) and ‖G‖² over training steps, from the first of the sources above that is valid.

    Attributes:
        names: The trainable parameters.
        batch_size: Samples of the largest batch since the last :meth:`take`; in manual optimization, of all batches
            of a step.
    """

    def __init__(self, num_coordinates: int | None, by_layer: bool, seed: int) -> None:
        self.num_coordinates, self.by_layer, self.seed = num_coordinates, by_layer, seed
        self.is_settled = self._is_tapped = False
        self.names: list[str] = []
        self._source: _Microbatches | None = None
        self._taps = Taps()
        self._index: ModuleIndex | None = None
        self.batch_size = self._num_pending = self._stale_at = 0
        self._num_batches = self._size = self._began_at = 0  # of the step and the batch in progress
        self._first_step: int | None = None  # decides on the coordinates
        self._params: dict[str, nn.Parameter] = {}
        self._widths, self._strides, self._owners = (dict[str, int]() for _ in range(3))
        self._weights = torch.empty(0)  # of each coordinate: the number of those that it stands for
        self._parts: dict[str, Tensor] = {}  # of the backward pass in progress
        self._staged: dict[str, Tensor] = {}  # gradients that no optimizer has taken yet
        self._stepped: dict[str, Tensor] = {}
        self._moments: Tensor | None = None

    @property
    def source(self) -> str | None:
        """The name of the source, once it is chosen."""
        return self._source.name if self._source else None

    @property
    def hook_seconds(self) -> float:
        """Time spent in hooks on tensors and modules."""
        return self._taps.seconds

    def describe(self) -> str:
        """Name the source."""
        return self._source.words if self._source else "the gradients of the training steps"

    def has_sample(self, is_final: bool) -> bool:
        """Return whether a step gave an estimate since the last :meth:`take`."""
        return self._num_pending > 0

    def begin_batch(self, trainer: Trainer, batch: Any) -> None:
        """Choose the source, and attach hooks if this step is recorded."""
        module, self._began_at = trainer.lightning_module, trainer.global_step
        self._num_batches += 1
        self.remove_hooks()  # of a batch that the module skipped
        self._is_tapped = False
        first = self._source.first_step(self.num_steps, self.stride) if self._source else 0
        if first is None:
            self._first_step = None
            return
        if self._index is None or not self.is_settled or self.num_steps >= self._stale_at:
            self._index, self._stale_at = ModuleIndex(module), self.num_steps + NUM_INDEXED
        self._params = params = self._index.trainable()
        is_ready = params and not any(map(is_lazy, params.values()))
        if not is_ready or (kind := self._choose(trainer, self._index)) is None:
            return
        if type(self._source) is not kind or list(params) != self.names:
            self.is_settled &= type(self._source) is kind
            self._source, self.names = kind(), list(params)
            self._moments, self._num_pending, self._strides = None, 0, {}
        assert self._source is not None
        if first != self._first_step:
            self._source.rows, self._first_step = [], first
        if not module.automatic_optimization:
            owners = {id(p): id(x.param_groups) for x in trainer.optimizers for p in trained_by(x)}
            self._owners |= {name: owners[id(p)] for name, p in params.items() if id(p) in owners}
        if not self._strides:
            self._choose_coordinates(trainer.strategy.root_device)
        self._size, self._is_tapped = count_samples(batch, trainer.train_dataloader), True
        if not _reads_grad(trainer):
            self._taps.attach(self._index, self._record)

    def before_backward(self, trainer: Trainer) -> None:
        """Start recording; other callbacks may compute gradients of their own before."""
        self._taps.is_recording, self._parts = self._is_tapped, {}
        for name, part in self._staged.items():  # forget what `zero_grad` has discarded
            gradient = self._params[name].grad
            part.mul_(0 if gradient is None else local_part(gradient).any())

    def after_backward(self, trainer: Trainer) -> None:
        """Stop recording, and undo Lightning's division of the loss and the scale of a GradScaler."""
        self._taps.stop()
        parts, self._parts = self._parts, {}
        if is_automatic := trainer.lightning_module.automatic_optimization:
            self.remove_hooks()  # before other callbacks see them
        if self._is_tapped and _reads_grad(trainer):
            flats = ((name, flat_gradient(param)) for name, param in self._params.items())
            parts = {name: self._part(name, flat) for name, flat in flats if flat is not None}
        if not parts:
            return
        factor = trainer.accumulate_grad_batches * inverse_loss_scale(trainer)
        if is_automatic:  # the later passes of LBFGS are at other weights
            self._stepped = self._stepped or {"": self._row(parts) * factor}
            return
        for name, part in parts.items():
            self._staged[name] = self._staged.get(name, 0) + part * factor

    def before_step(self, trainer: Trainer, optimizer: Optimizer) -> None:
        """In manual optimization, keep the gradients that this optimizer takes."""
        for name in list(self._staged):
            if self._owners.get(name) == id(optimizer.param_groups):
                self._stepped.setdefault(name, self._staged.pop(name))

    def end_batch(self, trainer: Trainer) -> None:
        """Add the batch to its step, and a complete step to the sums."""
        self.remove_hooks()
        parts, self._stepped, self._staged = self._stepped, {}, {}
        num_stepped = trainer.global_step - self._began_at
        if self._is_tapped and self._source is not None:
            if not self.is_settled and reduce_max(trainer, [float(not self._size)])[0]:
                self.obstacle = "the samples of a training batch cannot be counted"
            if self.source == "successive" and num_stepped not in (0, len(trainer.optimizers)):
                self.obstacle = "the optimizers do not step once per batch"
            self.is_settled = self.obstacle is None
            num = 1 if trainer.lightning_module.automatic_optimization else self._num_batches
            self.batch_size = max(self.batch_size, num * self._size)
            row = parts[""] if "" in parts else self._row(parts)
            size = self._size if parts else 0
            terms = self._source.add(trainer, row, size, num_stepped > 0, self.stride)
            if terms is not None:
                self._add(terms * self._weights)
            self.num_recorded += num_stepped > 0
        if num_stepped:
            self.num_steps, self._num_batches = self.num_steps + 1, 0

    def remove_hooks(self) -> None:
        """Leave the module as it was."""
        self._taps.remove()

    def take(self, trainer: Trainer) -> dict[str, GradientNoise]:
        """Return the means since the last call, by parameter and for all of them under ``""``; a collective."""
        keys, device = ["", *(self.names if self.by_layer else ())], trainer.strategy.root_device
        moments = torch.zeros(NUM_MOMENTS, len(keys), dtype=widest_dtype(device), device=device)
        if self._moments is not None:
            moments += self._moments.to(moments)
        if self._source is not None and not self._source.is_shared:
            reduce_sum(moments, trainer.world_size)
        self._moments, self._num_pending = None, 0
        columns = zip(keys, moments.mT.tolist(), strict=True)
        return {key: mean_noise(x) for key, x in columns if x[0] and (any(x[1:]) or not key)}

    def state_dict(self) -> dict[str, Any]:
        """Return the source and the sums."""
        return {
            **{name.lstrip("_"): getattr(self, name) for name in SAVED.split()},
            "source": self.source,
            "first_step": self._first_step,
            "earlier": [row.cpu() for row in self._source.rows] if self._source else [],
            "moments": None if self._moments is None else self._moments.cpu(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`; the sums of per-example gradients in a checkpoint of 0.2.0 are dropped."""
        for name in SAVED.split():
            setattr(self, name, state_dict[name.lstrip("_")])
        self._first_step, self._moments = state_dict.get("first_step", 0), state_dict["moments"]
        if (kind := _SOURCES.get(state_dict["source"])) is not None:
            self._source = kind()
            self._source.rows = list(state_dict["earlier"])
        else:
            self._moments, self._num_pending = None, 0

    def _choose(self, trainer: Trainer, index: ModuleIndex) -> type[_Microbatches] | None:
        """Return the source for this step, or set ``obstacle``."""
        if trainer.world_size > 1 and any(each.training for each in index.sync_norms):
            self.obstacle = "SyncBatchNorm makes the gradients of all ranks depend on each other"
        elif trainer.world_size > 1 and is_synchronous(trainer):
            if samples_per_step(trainer, 1) >= trainer.world_size * trainer.accumulate_grad_batches:
                return _Ranks
            self.obstacle = "tensor-parallel ranks compute parts of one gradient"
        elif trainer.accumulate_grad_batches > 1:
            return _Microbatches
        elif _momentum(trainer) >= MIN_MOMENTUM:
            return _Successive
        else:
            self.obstacle = "a step has one gradient, and the optimizer no heavy-ball momentum"
        return None

    def _choose_coordinates(self, device: torch.device) -> None:
        """Take equally many of each parameter: small ones often hold much of the gradient's norm."""
        num = self.num_coordinates and max(self.num_coordinates // len(self._params), 1)
        sizes = {name: num_reals(param) for name, param in self._params.items()}
        self._strides = {name: stride_for(size, num or size) for name, size in sizes.items()}
        self._widths = {name: size // self._strides[name] for name, size in sizes.items()}
        pairs = zip(self._widths.values(), self._strides.values(), strict=True)
        self._weights = torch.cat([torch.full((n,), float(x), device=device) for n, x in pairs])

    def _part(self, name: str, gradient: Tensor) -> Tensor:
        """Take coordinates of a flat or sparse gradient; other ones in each group of steps, so that none is missed."""
        stride, draw = self._strides[name], self.seed + 7919 * (self._first_step or 0)
        if gradient.is_sparse and stride > 1:
            return _sketch(gradient, self._widths[name], draw) / math.sqrt(stride)
        return strided(flattened(gradient) if gradient.is_sparse else gradient, stride, draw)

    def _record(self, name: str, gradient: Tensor) -> None:
        part = self._part(name, gradient if gradient.is_sparse else flattened(gradient))
        self._parts[name] = self._parts.get(name, 0) + part.to(accumulation_dtype(part.dtype))

    def _row(self, parts: dict[str, Tensor]) -> Tensor:
        device, widths = self._weights.device, self._widths.items()
        row = [
            parts[x].to(device) if x in parts else torch.zeros(n, device=device) for x, n in widths
        ]
        return torch.cat(row).detach().float()

    def _add(self, terms: Tensor) -> None:
        layers = terms.split(list(self._widths.values()), dim=1) if self.by_layer else ()
        moments = moments_of(torch.stack([x.sum(1) for x in (terms, *layers)], dim=1))
        self._moments = moments if self._moments is None else moments + self._moments.to(moments)
        self._num_pending += 1


def _reads_grad(trainer: Trainer) -> bool:
    """Return whether ``grad`` is the gradient of one batch; reading it is cheaper than hooks."""
    is_alone = trainer.world_size == trainer.accumulate_grad_batches == 1
    return is_alone and trainer.lightning_module.automatic_optimization


def _momentum(trainer: Trainer) -> float:
    """Return the heavy-ball momentum with which all weights move; 0 if they move in another way."""
    found = {
        float(g["betas"][0] if "betas" in g else g["momentum"] * (not g["nesterov"]))
        if type(optimizer) in (SGD, Adam, AdamW)
        else 0.0
        for optimizer in trainer.optimizers
        for g in optimizer.param_groups
    }
    return found.pop() if len(found) == 1 else 0.0
