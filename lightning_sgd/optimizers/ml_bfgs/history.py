"""The history of a block: averages and curvature pairs of its parameters, as rows of long matrices.

The states of the parameters are views of these matrices. They are what a checkpoint holds, and what a history is
built from where there is none yet: after loading, copying, or a change of type.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from rich.filesize import decimal
from torch import Tensor

from lightning_sgd._inputs.validation import expect
from lightning_sgd._tensors.devices import free_bytes
from lightning_sgd._tensors.shards import AddsUp
from lightning_sgd.functional.optim.kernels import converted
from lightning_sgd.functional.optim.ml_bfgs import multiply_rows
from lightning_sgd.optimizers._shards import (
    bucket_of,
    declare_rows,
    local_gradients,
    local_parts,
    local_rows,
    sum_over_shards,
)

NUM_AVERAGES = 4
"""Rows of ``averages``: weights, gradients, and both at the last pair."""

States = dict[Tensor, dict[str, Any]]


class Slice:
    """The parameters of a block that share a device and a sharding layout.

    Attributes:
        averages: Moving averages, shape (4, n).
        pairs: Weight differences followed by gradient differences, oldest first, shape (2M, n).
        vector: The gradient, later overwritten by the update direction, shape (n,).
        views: The parts of ``vector``, in shape and strides of the local part of each parameter.
    """

    def __init__(
        self,
        params: list[Tensor],
        states: States,
        num_pairs: int,
        dtype: torch.dtype,
        pair_dtype: torch.dtype,
    ) -> None:
        self.params = params
        self.bucket = bucket_of(params[0])
        parts = local_parts(params)
        size = sum(part.numel() for part in parts)
        device = parts[0].device
        _expect_room(size, num_pairs, dtype, pair_dtype, device)
        self.vector = torch.zeros(size, dtype=dtype, device=device)
        # Without pairs there is no use for averages either.
        self.averages = self.vector.new_zeros(NUM_AVERAGES if num_pairs else 0, size)
        self.pairs = torch.zeros(2 * num_pairs, size, dtype=pair_dtype, device=device)
        self.views = [view[0] for view in _views(self.vector[None], parts)]
        averages = _views(self.averages, parts)
        pairs = _views(self.pairs, parts)
        self.average_views = [list(view.unbind()) for view in averages]
        self.kept: list[Tensor] = []
        if num_pairs:
            for param, *own in zip(params, averages, pairs, strict=True):
                for name, view in zip(("averages", "pairs"), own, strict=True):
                    if name in states[param]:
                        view.copy_(local_rows(states[param][name], param))
                    states[param][name] = declare_rows(view, param)
                    self.kept.append(states[param][name])

    def is_kept_by(self, states: States) -> bool:
        """Return whether the states of the parameters are still the views of these matrices."""
        # All are replaced together, so one tells.
        return not self.kept or states.get(self.params[0], {}).get("averages") is self.kept[0]

    def read_gradients(self, *, maximize: bool) -> None:
        """Copy the gradients, with zeros where a parameter has none."""
        self.clear_absent()
        there = [index for index, param in enumerate(self.params) if param.grad is not None]
        if there:
            views = [self.views[i] for i in there]
            torch._foreach_copy_(views, local_gradients([self.params[i] for i in there]))
            if maximize:
                torch._foreach_neg_(views)

    def clear_absent(self) -> None:
        """Set the vector to zero where a parameter has no gradient, and so makes no step."""
        for param, view in zip(self.params, self.views, strict=True):
            if param.grad is None:
                view.zero_()

    def add_decay(self, decay: float) -> None:
        """Add ``decay`` times the weights to the gradients that are there."""
        there = [index for index, param in enumerate(self.params) if param.grad is not None]
        if decay and there:
            weights, gradients = self._weights_and_gradients(there)
            for own, wide in converted(gradients, weights):
                torch._foreach_add_(own, wide, alpha=decay)

    def average(self, beta: float, counts: list[int]) -> None:
        """Update the moving averages of the weights and gradients.

        Args:
            beta: Decay rate of both [β].
            counts: Number of steps of each parameter, this one included; 0 where it has no gradient.
        """
        old = [place for place, count in enumerate(counts) if count > 1]
        if old:
            for row, values in enumerate(self._weights_and_gradients(old)):
                averages = [self.average_views[place][row] for place in old]
                for own, wide in converted(averages, values):
                    torch._foreach_lerp_(own, wide, 1 - beta)
        self._begin([place for place, count in enumerate(counts) if count == 1])

    def accumulate(self, beta: float, counts: list[int], gradient_scale: float) -> None:
        """Do the same with sums, in which new values have the weight 1, and gradients are multiplied by a factor."""
        old = [place for place, count in enumerate(counts) if count > 1]
        if old:
            for row, values in enumerate(self._weights_and_gradients(old)):
                sums = [self.average_views[place][row] for place in old]
                torch._foreach_mul_(sums, beta)
                for own, wide in converted(sums, values):
                    torch._foreach_add_(own, wide, alpha=gradient_scale if row else 1.0)
        new = [place for place, count in enumerate(counts) if count == 1]
        self._begin(new, gradient_scale)

    def _begin(self, places: list[int], gradient_scale: float = 1.0) -> None:
        """Begin the averages of parameters, which enter the next pair with what they change from now on."""
        weights, gradients = self._weights_and_gradients(places)
        for place, weight, gradient in zip(places, weights, gradients, strict=True):
            rows = self.average_views[place]
            for first in (0, 2):
                rows[first].copy_(weight)
                torch.mul(gradient, gradient_scale, out=rows[first + 1])

    def _weights_and_gradients(self, places: list[int]) -> tuple[list[Tensor], list[Tensor]]:
        weights = local_parts([self.params[place] for place in places])
        return weights, [self.views[place] for place in places]


def add_up(blocks: list[list[Slice]], measure: Callable[[Slice], Tensor]) -> list[Tensor]:
    """Measure every slice, and add up over the slices of each block and the ranks that share it.

    Args:
        blocks: The slices of each block; the same on all ranks.
        measure: Returns sums over coordinates, of one shape for all slices of a block.
    """
    values = [measure(part) for parts in blocks for part in parts]
    buckets: list[AddsUp | None] = [part.bucket for parts in blocks for part in parts]
    sums = iter(sum_over_shards(values, buckets))
    totals = []
    for parts in blocks:
        first, *others = [next(sums) for _ in parts]
        totals.append(sum((other.to(first.device) for other in others), first))
    return totals


def squared_length(part: Slice) -> Tensor:
    """Return the squared norm of the vector of a slice, in float64."""
    return multiply_rows(part.vector[None], part.vector[None]).squeeze()


def _views(rows: Tensor, parts: list[Tensor]) -> list[Tensor]:
    """Cut rows into the parts of each parameter, with the strides of the parameter: a fused kernel needs them equal."""
    views = []
    start = 0
    for part in parts:
        columns = rows[:, start : start + part.numel()]
        inner = torch.empty_like(part, device="meta").stride()
        views.append(
            columns.as_strided(
                (len(rows), *part.shape), (rows.stride(0), *inner), columns.storage_offset()
            )
        )
        start += part.numel()
    return views


def _expect_room(
    size: int, num_pairs: int, dtype: torch.dtype, pair_dtype: torch.dtype, device: torch.device
) -> None:
    needed = size * ((NUM_AVERAGES + 1) * dtype.itemsize + 2 * num_pairs * pair_dtype.itemsize)
    free = free_bytes(device)
    expect(
        free is None or needed <= free,
        "history_size",
        f"small enough for the {decimal(free or 0)} that are free on {device}",
        f"{num_pairs}, which needs {decimal(needed)}",
        "Use a smaller `history_size`, `history_dtype='bfloat16'`, or sharded parameters.",
    )
