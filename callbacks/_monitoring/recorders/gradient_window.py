"""Keep some coordinates of the gradients of the last optimizer steps, and follow their norms."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from copy import deepcopy
from dataclasses import asdict, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, TypeAlias

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._tensors._rendezvous import reduce_step
from lightning_sgd._tensors.distributed import gather
from lightning_sgd._tensors.shards import is_sharded, local_part, slice_of
from lightning_sgd.callbacks._monitoring.recorders.recorder import (
    ModuleIndex,
    Recorder,
    flat_gradient,
    inverse_loss_scale,
    trained_by,
)
from lightning_sgd.functional.noise._sparse import select_entries
from lightning_sgd.functional.noise.gradient_sample import GradientSample, flattened, num_reals
from lightning_sgd.functional.noise.spikes import NormHistory
from lightning_sgd.functional.noise.step_noise import noisy_columns, stride_for, strided

NUM_STEPS, MIN_STEPS, MIN_FINAL_STEPS = 64, 16, 4

_Squares: TypeAlias = dict[tuple[Any, ...], Tensor]
"""This rank's parts of a squared norm, by the process groups across which each is sharded."""


class GradientWindow(Recorder):
    """Record the gradient that each optimizer gets, unscaled and before clipping.

    Coordinates are taken on rank 0 only, from its own shard: they are a sample anyway, and so every checkpoint holds
    the whole window. Norms are those of the full gradient, and the largest over ranks where ranks differ.

    Attributes:
        histories: The norms of each optimizer, up to the last call of :meth:`sample`.
    """

    def __init__(self, num_coordinates: int | None, seed: int) -> None:
        self.num_coordinates, self.seed = num_coordinates, seed
        self.histories: dict[int, NormHistory] = {}
        self._rows: deque[Tensor] = deque(maxlen=NUM_STEPS)
        self._began_at = 0
        self._widths: dict[int, dict[str, int]] = {}  # by optimizer and parameter
        self._steps: list[list[int]] = []  # optimizer and step of each of the squared norms
        self._squares: list[Tensor] = []
        self._is_sliced = False
        self._staged: dict[int, tuple[Tensor, _Squares]] = {}
        self._stepped: dict[int, tuple[Tensor, _Squares, int]] = {}

    def describe(self) -> str:
        """Name the source."""
        return f"the gradients of the last {NUM_STEPS} training steps"

    def has_sample(self, is_final: bool) -> bool:
        """Return whether the window is long enough."""
        return self.num_recorded >= (MIN_FINAL_STEPS if is_final else MIN_STEPS)

    def begin_batch(self, trainer: Trainer, batch: Any) -> None:
        """Note the step."""
        self._began_at = trainer.global_step

    def after_backward(self, trainer: Trainer) -> None:
        """Read the gradients now if the user's code may clip them, or the strategy replaces them by votes."""
        is_manual = not trainer.lightning_module.automatic_optimization
        is_early = is_manual or (gives_votes(trainer) and not is_accumulating(trainer))
        if is_early and self.num_steps % self.stride == 0:
            factor = inverse_loss_scale(trainer)
            for index, optimizer in enumerate(trainer.optimizers):
                if trained_by(optimizer):  # not if another one is toggled
                    self._staged[index] = self._read(trainer, index, factor)

    def before_step(self, trainer: Trainer, optimizer: Optimizer) -> None:
        """Keep the optimizer's first gradient of this batch; LBFGS computes several."""
        groups = [each.param_groups for each in trainer.optimizers]
        index = next((i for i, each in enumerate(groups) if each is optimizer.param_groups), None)
        if index is None or index in self._stepped or self.num_steps % self.stride:
            return
        # Lightning leaves the unscaling to a fused optimizer.
        is_scaled = getattr(optimizer, "_step_supports_amp_scaling", False)
        factor = inverse_loss_scale(trainer) if is_scaled else 1.0
        if index not in self._staged:
            self._staged[index] = self._read(trainer, index, factor)
        self._stepped[index] = *self._staged.pop(index), trainer.global_step

    def end_batch(self, trainer: Trainer) -> None:
        """Append one row for all optimizers; those that did not step get zeros, which the estimator skips."""
        stepped, self._stepped = self._stepped, {}
        self.num_steps += trainer.global_step > self._began_at
        self.num_recorded += bool(stepped)
        if stepped:
            self._add_norms(trainer, stepped)
        if stepped and self._widths and trainer.is_global_zero:
            like, *_ = next(iter(stepped.values()))
            parts = [
                stepped[index][0] if index in stepped else like.new_zeros(sum(widths.values()))
                for index, widths in self._widths.items()
            ]
            self._rows.append(torch.cat(parts))

    def sample(self, trainer: Trainer, is_final: bool) -> GradientSample | None:
        """Update ``histories``, which is a collective, and return the finite gradients on rank 0, on the CPU."""
        device = trainer.strategy.root_device
        squares = gather(self._pending(device), trainer.world_size)
        norms = (squares.sum(0) if self._is_sliced else squares.amax(0)).sqrt().tolist()
        self._enter(norms)
        if not (self._rows and trainer.is_global_zero):
            return None
        widths = {name: width for each in self._widths.values() for name, width in each.items()}
        ends = pairwise(accumulate(widths.values(), initial=0))
        layers = {name: slice(*pair) for name, pair in zip(widths, ends, strict=True)}
        rows = self._stacked()
        if not rows[-MIN_FINAL_STEPS:].isfinite().all(1).any():
            return None  # the finite rows precede a divergence
        sample = GradientSample(rows, 0, layers, trainer.global_step).finite()
        if len(sample.rows) < (MIN_FINAL_STEPS if is_final else MIN_STEPS):
            return None
        return replace(sample, rows=sample.rows * noisy_columns(sample.rows))

    def enter_own_norms(self, trainer: Trainer) -> None:
        """Update ``histories`` without a collective, unless this rank has only a slice of each norm."""
        if not self._is_sliced:
            self._enter(self._pending(trainer.strategy.root_device).sqrt().tolist())

    def _enter(self, norms: list[float]) -> None:
        for (index, step), norm in zip(self._steps, norms, strict=True):
            self.histories.setdefault(index, NormHistory()).add(step, norm)
        self._steps, self._squares = [], []

    def state_dict(self) -> dict[str, Any]:
        device = self._squares[-1].device if self._squares else torch.device("cpu")
        return {
            "rows": self._stacked(),
            "num_rows": self.num_recorded,
            "pace": [self.num_steps, self.stride],
            "widths": deepcopy(self._widths),
            "steps": deepcopy(self._steps),
            "squares": self._pending(device).cpu(),
            "is_sliced": self._is_sliced,
            "histories": {index: asdict(each) for index, each in self.histories.items()},
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = deepcopy(state_dict)
        self._rows = deque(state["rows"], maxlen=NUM_STEPS)
        self.num_recorded, self._widths = state["num_rows"], state["widths"]
        self.num_steps, self.stride = state.get("pace", (self.num_recorded, 1))
        self._steps, self._squares = state["steps"], [state["squares"]]
        self._is_sliced = state["is_sliced"]
        self.histories = {index: NormHistory(**each) for index, each in state["histories"].items()}

    def _add_norms(
        self, trainer: Trainer, stepped: dict[int, tuple[Tensor, _Squares, int]]
    ) -> None:
        """Sum the parts of each norm; the messages have a place for every optimizer, whichever have stepped."""
        device = trainer.strategy.root_device
        zeros = partial(torch.zeros, len(trainer.optimizers), device=device)
        parts: _Squares = defaultdict(zeros)
        for index, (_, squares, _) in stepped.items():
            for groups, square in squares.items():
                parts[groups][index] = square
        reduce_step([(x, group) for groups, x in parts.items() for group in groups], self.stride)
        total = sum(parts.values(), zeros())
        self._steps += [[index, step] for index, (*_, step) in stepped.items()]
        self._squares += [total[index, None] for index in stepped]
        if len(self._squares) > NUM_STEPS:
            self._squares = [self._pending(device)]

    def _stacked(self) -> Tensor:
        rows = self._rows or [torch.empty(0)]
        return torch.stack([row.to(rows[-1].device) for row in rows])[: len(self._rows)].cpu()

    def _pending(self, device: torch.device) -> Tensor:
        return torch.cat([each.to(device) for each in self._squares or [torch.empty(0)]])

    @torch.no_grad()
    def _read(
        self, trainer: Trainer, index: int, factor: Tensor | float
    ) -> tuple[Tensor, _Squares]:
        """Return the coordinates and the squared norm of an optimizer's gradient."""
        params = trained_by(trainer.optimizers[index])
        self._is_sliced |= any(map(slice_of, params))
        device = trainer.strategy.root_device
        flats = [flat_gradient(p) for p in params]
        squares = {key: x * factor**2 for key, x in _squared_norm(params, flats, device).items()}
        if not trainer.is_global_zero or all(flat is None for flat in flats):
            return torch.zeros(sum(self._widths.get(index, {}).values()), device=device), squares
        sizes = [
            num_reals(local_part(p)) if x is None else num_reals(x)
            for p, x in zip(params, flats, strict=True)
        ]
        share = 1.0 if self.num_coordinates is None else self.num_coordinates / max(sum(sizes), 1)
        strides = [stride_for(size, math.ceil(share * size)) for size in sizes]
        widths = [size // stride for size, stride in zip(sizes, strides, strict=True)]
        if widths != list(self._widths.get(index, {}).values()):  # as when layers are unfrozen
            names = {id(p): x for x, p in ModuleIndex(trainer.lightning_module).parameters.items()}
            keys = (names.get(id(p), f"optimizer{index}.{i}") for i, p in enumerate(params))
            self._widths[index] = dict(zip(keys, widths, strict=True))
            self._rows.clear()
        parts = [
            torch.zeros(width, device=device)
            if flat is None
            else _strided(flat, stride, self.seed).to(device)
            for flat, stride, width in zip(flats, strides, widths, strict=True)
        ]
        return torch.cat(parts).float() * factor, squares


def _strided(flat: Tensor, stride: int, offset: int) -> Tensor:
    if not flat.is_sparse:
        return strided(flat, stride, offset)
    index = torch.arange(num_reals(flat) // stride, device=flat.device) * stride + offset % stride
    return select_entries(flat, index)


def gives_votes(trainer: Trainer) -> bool:
    """Return whether optimizers get votes; a check against the protocol would take longer than reading a gradient."""
    return bool(getattr(trainer.strategy, "gives_votes", False))


def _squared_norm(params: list[Any], flats: list[Tensor | None], device: torch.device) -> _Squares:
    """Sum over the local shards."""
    by_groups: dict[tuple[Any, ...], list[Tensor]] = defaultdict(list)
    for param, flat in zip(params, flats, strict=True):
        placements = enumerate(param.placements) if is_sharded(param) else ()
        groups = [param.device_mesh.get_group(dim) for dim, x in placements if not x.is_replicate()]
        if flat is not None and flat.is_sparse:
            flat = flattened(flat.coalesce().values())  # noqa: PLW2901  # same norm, dense
        by_groups[tuple(groups)] += [] if flat is None else [flat]
    zero, squares = torch.zeros((), device=device), {}
    for key, tensors in by_groups.items():
        if tensors and all(x.is_cpu and x.itemsize >= 4 for x in tensors):
            square = torch.stack([x @ x for x in tensors]).sum()  # several times as fast as a norm
        else:
            square = torch.nn.utils.get_total_norm(tensors or [zero]).float().square()
        squares[key] = square.to(zero)
    return squares
