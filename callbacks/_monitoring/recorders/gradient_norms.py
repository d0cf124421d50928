"""Follow the norm of each optimizer's gradient over the training steps."""

from __future__ import annotations

from collections import defaultdict
from copy import deepcopy
from dataclasses import asdict
from functools import partial, reduce
from typing import Any, TypeAlias

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch._utils import _flatten_dense_tensors

from lightning_sgd._tensors.distributed import gather
from lightning_sgd._tensors.rendezvous import reduce_step
from lightning_sgd._tensors.shards import is_sharded, slice_of
from lightning_sgd.callbacks._monitoring.recorders.optimizer_reader import (
    OptimizerReader,
    ShortBatch,
    scaled,
)
from lightning_sgd.callbacks._monitoring.recorders.recorder import flat_gradient, trained_by
from lightning_sgd.callbacks._monitoring.zero_gradients import ZeroStreak
from lightning_sgd.functional.noise.gradient_sample import flattened
from lightning_sgd.functional.noise.spikes import NormHistory
from lightning_sgd.functional.precision import accumulation_dtype

MAX_TENSORS = 64
"""Squared norms on the device from which they are joined into one tensor."""
MAX_JOINED = 2**14
"""Gradients of up to so many elements are joined on a CPU, where a call costs more than their copy."""
NO_GRADIENT = -1e-30
"""Marks a step without a gradient, as when it is skipped. It vanishes in a sum with the squares of other ranks."""

_Squares: TypeAlias = dict[tuple[Any, ...], Tensor]
"""This rank's parts of a squared norm, by the process groups across which each is sharded."""


class GradientNorms(OptimizerReader[_Squares]):
    """Keep the norms on the device until they are asked for.

    They are those of the full gradient, and the largest over ranks where ranks differ.

    Attributes:
        histories: The norms of each optimizer, up to the last call of :meth:`update`.
        zeros: Likewise, the last steps whose gradient was zero.
        short_batches: By step, the short last batches of epochs that are spikes, or have not been judged yet.
    """

    def __init__(self) -> None:
        super().__init__()
        self.histories: dict[int, NormHistory] = {}
        self.zeros: dict[int, ZeroStreak] = {}
        self.short_batches: dict[int, ShortBatch] = {}
        self._steps: list[list[int]] = []  # optimizer and step of each of the squared norms
        self._squares: list[Tensor] = []
        self._is_sliced = False

    @property
    def num_pending(self) -> int:
        """The number of norms that ``histories`` lacks."""
        return len(self._steps)

    def update(self, trainer: Trainer) -> None:
        """Add the steps since the last call to ``histories``; a collective."""
        if not self._steps:
            return
        squares = gather(self._pending(trainer.strategy.root_device), trainer.world_size)
        self._enter(squares.sum(0) if self._is_sliced else squares.amax(0))

    def update_alone(self, trainer: Trainer) -> None:
        """Update ``histories`` without a collective, unless this rank has only a slice of each norm."""
        if not self._is_sliced:
            self._enter(self._pending(trainer.strategy.root_device))

    def state_dict(self) -> dict[str, Any]:
        device = self._squares[-1].device if self._squares else torch.device("cpu")
        return super().state_dict() | {
            "steps": deepcopy(self._steps),
            "squares": self._pending(device).cpu(),
            "is_sliced": self._is_sliced,
            "histories": {index: asdict(each) for index, each in self.histories.items()},
            "zeros": {index: asdict(each) for index, each in self.zeros.items()},
            "short_batches": {step: list(each) for step, each in self.short_batches.items()},
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._steps = deepcopy(state_dict["steps"])
        self._squares = [state_dict["squares"].clone()]
        self._is_sliced = state_dict["is_sliced"]
        histories = deepcopy(state_dict["histories"])
        self.histories = {index: NormHistory(**each) for index, each in histories.items()}
        zeros = state_dict.get("zeros", {})
        self.zeros = {index: ZeroStreak(**each) for index, each in zeros.items()}
        short_batches = state_dict.get("short_batches", {})
        self.short_batches = {step: ShortBatch(*each) for step, each in short_batches.items()}

    def _enter(self, squares: Tensor) -> None:
        norms = squares.abs().sqrt().copysign(squares).tolist()
        for (index, step), norm in zip(self._steps, norms, strict=True):
            history = self.histories.setdefault(index, NormHistory())
            if index not in self.zeros:
                # A checkpoint of 0.6.0 has norms without a streak.
                last_nonzero = history.last_step if history.recent else None
                self.zeros[index] = ZeroStreak(last_nonzero=last_nonzero)
            if norm < 0:
                continue
            history.add(step, norm)
            self.zeros[index].add(step, is_zero=norm == 0)
        self._steps = []
        self._squares = []
        spikes = {step for each in self.histories.values() for step in each.spikes}
        self.short_batches = {step: x for step, x in self.short_batches.items() if step in spikes}

    def _pending(self, device: torch.device) -> Tensor:
        return torch.cat([each.to(device) for each in self._squares or [torch.empty(0)]])

    @torch.no_grad()
    def _read(self, trainer: Trainer, index: int, factor: Tensor | float) -> _Squares:
        params = trained_by(trainer.optimizers[index])
        self._is_sliced |= any(map(slice_of, params))
        squares = squared_norm(params, trainer.strategy.root_device)
        if all(param.grad is None for param in params):
            return {key: square.new_full((), NO_GRADIENT) for key, square in squares.items()}
        return {key: scaled(square, factor**2) for key, square in squares.items()}

    def _add(self, trainer: Trainer, stepped: dict[int, tuple[_Squares, int]]) -> None:
        self._steps += [[index, step] for index, (_, step) in stepped.items()]
        if self._short_batch is not None:
            self.short_batches |= {step: self._short_batch for _, step in stepped.values()}
        parts = {index: squares for index, (squares, _) in stepped.items()}
        if any(groups for squares in parts.values() for groups in squares):
            self._squares += self._sum_over_shards(trainer, parts)
        else:
            dtype = torch.get_default_dtype()
            self._squares += [squares[()].to(dtype)[None] for squares in parts.values()]
        if len(self._squares) > MAX_TENSORS:
            self._squares = [self._pending(trainer.strategy.root_device)]

    def _sum_over_shards(self, trainer: Trainer, parts: dict[int, _Squares]) -> list[Tensor]:
        """Sum the parts of each norm; the messages have a place for every optimizer, whichever have stepped."""
        zeros = partial(torch.zeros, len(trainer.optimizers), device=trainer.strategy.root_device)
        messages: _Squares = defaultdict(zeros)
        for index, squares in parts.items():
            for groups, square in squares.items():
                messages[groups][index] = square
        reduce_step([(x, group) for groups, x in messages.items() for group in groups], self.stride)
        total = sum(messages.values(), zeros())
        return [total[index, None] for index in parts]


def squared_norm(params: list[Any], device: torch.device) -> _Squares:
    """Sum the squares of the gradients over the local shards."""
    by_groups: dict[tuple[Any, ...], list[Tensor]] = defaultdict(list)
    small = []
    for param in params:
        if _is_small(gradient := param.grad):
            small.append(gradient)
            continue
        placements = enumerate(param.placements) if is_sharded(param) else ()
        groups = [param.device_mesh.get_group(dim) for dim, x in placements if not x.is_replicate()]
        flat = flat_gradient(param)
        if flat is not None and flat.is_sparse:
            flat = flattened(flat.coalesce().values())  # same norm, dense
        by_groups[tuple(groups)] += [] if flat is None else [flat]
    if small:
        by_groups[()].append(_flatten_dense_tensors(small))
    # In manual optimization, this runs under the default dtype and the autocast of `training_step`.
    dtype = accumulation_dtype(torch.get_default_dtype())
    squares = {}
    for key, tensors in (by_groups or {(): []}).items():
        if not tensors:
            square = torch.zeros((), device=device)
        elif all(x.is_cpu and x.itemsize >= 4 for x in tensors):
            square = reduce(torch.add, (x.dot(x) for x in tensors))  # faster than a norm
        else:
            square = torch.nn.utils.get_total_norm(tensors).float().square()
        squares[key] = square.to(device, dtype)
    return squares


def _is_small(gradient: Tensor | None) -> bool:
    return (
        type(gradient) is Tensor
        and gradient.is_cpu
        and gradient.dtype is torch.float32
        and not gradient.is_sparse
        and gradient.numel() <= MAX_JOINED
    )
