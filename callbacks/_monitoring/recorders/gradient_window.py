"""Keep some coordinates of the gradients of the last optimizer steps."""

from __future__ import annotations

import math
from collections import deque
from copy import deepcopy
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._tensors.shards import local_part
from lightning_sgd.callbacks._monitoring.recorders.optimizer_reader import OptimizerReader, scaled
from lightning_sgd.callbacks._monitoring.recorders.recorder import (
    ModuleIndex,
    Recorder,
    flat_gradient,
    trained_by,
)
from lightning_sgd.functional.noise.gradient_sample import GradientSample, num_reals
from lightning_sgd.functional.noise.sparse import select_entries
from lightning_sgd.functional.noise.step_noise import noisy_columns, stride_for, strided

NUM_STEPS = 64
MIN_STEPS = 16
MIN_FINAL_STEPS = 4


class GradientWindow(OptimizerReader[Tensor], Recorder):
    """Record coordinates of the gradient that each optimizer gets.

    They are taken on rank 0 only, from its own shard: they are a sample anyway, and so every checkpoint holds the
    whole window. An epoch's short last batch is left out, because a mixture of scales looks heavy-tailed.
    """

    is_successive = True
    _num_short = 0  # steps that were left out since the window was last empty

    def __init__(self, num_coordinates: int | None, seed: int) -> None:
        super().__init__()
        self.num_coordinates = num_coordinates
        self.seed = seed
        self._rows: deque[Tensor] = deque(maxlen=NUM_STEPS)
        self._widths: dict[int, dict[str, int]] = {}  # by optimizer and parameter

    def describe(self, trainer: Trainer) -> str:
        """Name the source."""
        return f"the gradients of the last {NUM_STEPS} training steps"

    def has_sample(self, trainer: Trainer, is_final: bool) -> bool:
        """Return whether the window is long enough."""
        return self.num_recorded >= (MIN_FINAL_STEPS if is_final else MIN_STEPS)

    def remedy(self, can_take_passes: bool) -> str:
        """Name a way to more gradients than the window has."""
        if self.num_recorded < NUM_STEPS:
            return "train for longer"
        if can_take_passes:
            return f"set `num_batches={4 * NUM_STEPS}` and `max_overhead=1`"
        return "average the logged values"

    def sample(self, trainer: Trainer, is_final: bool) -> GradientSample | None:
        """Return the finite gradients on rank 0, on the CPU."""
        if not (self._rows and trainer.is_global_zero):
            return None
        widths = {name: width for each in self._widths.values() for name, width in each.items()}
        ends = pairwise(accumulate(widths.values(), initial=0))
        layers = {name: slice(*pair) for name, pair in zip(widths, ends, strict=True)}
        rows = self._stacked()
        if not rows[-MIN_FINAL_STEPS:].isfinite().all(1).any():
            return None  # the finite rows precede a divergence
        sample = GradientSample(rows, 0, layers, trainer.global_step).finite()
        num_needed = MIN_FINAL_STEPS if is_final else MIN_STEPS - self._num_short
        if len(sample.rows) < max(num_needed, MIN_FINAL_STEPS):
            return None
        return replace(sample, rows=sample.rows * noisy_columns(sample.rows))

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {
            "rows": self._stacked(),
            "widths": deepcopy(self._widths),
            "num_short": self._num_short,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._rows = deque(state_dict["rows"].clone(), maxlen=NUM_STEPS)
        self._widths = deepcopy(state_dict["widths"])
        self._num_short = state_dict.get("num_short", 0)

    def _add(self, trainer: Trainer, stepped: dict[int, tuple[Tensor, int]]) -> None:
        """Append one row for all optimizers; those that did not step get zeros, which the estimator skips."""
        if not (self._widths and trainer.is_global_zero):
            return
        # The shortest runs need every step for an estimate.
        if self._short_batch is not None and len(self._rows) >= MIN_FINAL_STEPS:
            self._num_short += 1
            return
        like, _ = next(iter(stepped.values()))
        parts = [
            stepped[index][0] if index in stepped else like.new_zeros(sum(widths.values()))
            for index, widths in self._widths.items()
        ]
        self._rows.append(torch.cat(parts) if len(parts) > 1 else parts[0])

    def _stacked(self) -> Tensor:
        rows = self._rows or [torch.empty(0)]
        return torch.stack([row.to(rows[-1].device) for row in rows])[: len(self._rows)].cpu()

    @torch.no_grad()
    def _read(self, trainer: Trainer, index: int, factor: Tensor | float) -> Tensor:
        params = trained_by(trainer.optimizers[index]) if trainer.is_global_zero else []
        device = trainer.strategy.root_device
        flats = [flat_gradient(p) for p in params]
        if all(flat is None for flat in flats):
            return torch.zeros(sum(self._widths.get(index, {}).values()), device=device)
        sizes = [
            num_reals(local_part(p)) if x is None else num_reals(x)
            for p, x in zip(params, flats, strict=True)
        ]
        fraction = 1.0
        if self.num_coordinates is not None:
            fraction = self.num_coordinates / max(sum(sizes), 1)
        strides = [stride_for(size, math.ceil(fraction * size)) for size in sizes]
        widths = [size // stride for size, stride in zip(sizes, strides, strict=True)]
        if widths != list(self._widths.get(index, {}).values()):  # as when layers are unfrozen
            names = {id(p): x for x, p in ModuleIndex(trainer.lightning_module).parameters.items()}
            keys = (names.get(id(p), f"optimizer{index}.{i}") for i, p in enumerate(params))
            self._widths[index] = dict(zip(keys, widths, strict=True))
            self._rows.clear()
            self._num_short = 0
        parts = []
        for flat, stride, width in zip(flats, strides, widths, strict=True):
            if flat is None:
                parts.append(torch.zeros(width, device=device))
            else:
                parts.append(_strided(flat, stride, self.seed).to(device))
        return scaled(torch.cat(parts).float(), factor)


def _strided(flat: Tensor, stride: int, offset: int) -> Tensor:
    if not flat.is_sparse:
        return strided(flat, stride, offset)
    index = torch.arange(num_reals(flat) // stride, device=flat.device) * stride + offset % stride
    return select_entries(flat, index)
