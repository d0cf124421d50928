"""Warn if rounds of few bits are unstable, or destroy the zeros or bounds of a parameter.

Rank 0 follows 64 weights of each parameter. It warns if rounds reverse each other and grow eightfold, or destroy zeros
or bounds that the local steps keep.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from lightning.pytorch.utilities import rank_zero_warn
from numpy.typing import NDArray
from torch import Tensor, nn

from lightning_sgd._tensors.devices import to_host, upload
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements

WIDTH = 64
"""Most weights of a parameter that are sampled."""

_STRIDE = 2_654_435_761  # a prime: the samples are distinct, and cover rows and columns
_Array = NDArray[Any]  # NumPy is several times faster at this size


class FewBitsCheck:
    """Compares samples of one fragment in consecutive rounds, on rank 0. Each warning comes once."""

    def __init__(self, module: nn.Module, compression: str) -> None:
        self._module = module
        self._subject = f"Rounds with compression='{compression}'"
        self._began_at_zero: dict[Tensor, bool] = {}
        self._has_warned: set[str] = set()

    def follow(self, tensors: Sequence[Tensor]) -> None:
        """Forget the earlier rounds, and watch these parameters."""
        new = [x for x in tensors if x not in self._began_at_zero]
        found = to_host([elements(x).any() for x in new])
        self._began_at_zero |= {x: not is_set for x, is_set in zip(new, found, strict=True)}
        self._tensors = tensors
        self._indices: list[Tensor] = []
        self._last: tuple[_Array, _Array] | None = None
        self._records: list[float] = []
        self._lengths = [0.0] * 5
        self._squares = 0.0
        self._largest_lr = 1e-30
        self._trail = np.zeros(1, np.float32)
        self._num_returns = self._trail

    def sample(self, own: FlatBuffers, origin: FlatBuffers, lr: object) -> list[Tensor]:
        """Return the arguments of :meth:`judge`, on the device."""
        if not self._indices:
            groups = [[i for i in each if own.views[i].numel()] for each in own.members]
            places = np.array([[x.storage_offset(), x.numel()] for x in own.views]).reshape(-1, 2)
            for group, buffer in zip(groups, own.buffers, strict=True):
                index = places[group, :1] + np.arange(WIDTH) * _STRIDE % places[group, 1:]
                self._indices.append(upload(torch.from_numpy(index), buffer.device))
            rows = [i for group in groups for i in group]
            self._params = [self._tensors[i] for i in rows]
            self._is_distinct = np.arange(WIDTH) < places[rows, 1:]
        pairs = zip(own.buffers + origin.buffers, 2 * self._indices, strict=True)
        lr = torch.as_tensor(lr if isinstance(lr, float | Tensor) else 1.0)
        return [lr.max(), *(x[i] for x, i in pairs)]

    @np.errstate(all="ignore")
    def judge(self, lr: Tensor, *samples: Tensor) -> None:
        """Compare this rank's weights at the end of a round, and their origin, with those of the round before."""
        if not self._params:
            return
        self._largest_lr = max(self._largest_lr, float(lr))
        own, origin = np.split(np.concatenate(samples), 2)
        for dtype in {x.dtype for x in self._params if x.itemsize < 4}:  # as the parameters got it
            rows = [x.dtype == dtype for x in self._params]
            origin[rows] = torch.from_numpy(origin[rows]).to(dtype).float().numpy()
        ended, began = self._last or (origin, origin)
        self._last = (own, origin)
        moved = (origin - began) / self._largest_lr  # a warm-up is no growth
        self._check_growth(np.where(np.isfinite(moved) & self._is_distinct, moved, 0))
        self._check_constraints(began, ended, origin, own)

    def _check_growth(self, moved: _Array) -> None:
        """Count the doublings of rounds that reverse each other: their sum is shorter than a random walk."""
        self._lengths = [*self._lengths[1:], float(np.square(moved).sum()) ** 0.5]
        self._trail = 0.9 * self._trail + moved
        self._squares = 0.9**2 * self._squares + self._lengths[-1] ** 2
        if np.square(self._trail).sum() > 0.9 * self._squares:
            self._records = []
        elif min(self._lengths) > 2 * max(self._records, default=0):  # a spike is no growth either
            self._records.append(min(self._lengths))
        if len(self._records) > 3:
            self._warn(
                "look unstable",
                ": they reverse each other, and have grown more than 8 times. Use more bits, such as "
                "compression='int4', or lower the learning rate or the period.",
            )

    def _check_constraints(self, began: _Array, ended: _Array, origin: _Array, own: _Array) -> None:
        """Find many zeros that a round has moved, or steps that keep returning weights to one exact value."""
        was_zero = [self._began_at_zero[x] for x in self._params] | (began == 0).all(axis=1)
        self._began_at_zero.update(zip(self._params, was_zero, strict=True))
        lost = (ended == 0) & (origin != 0) & self._is_distinct
        lost &= (began != 0) | ~was_zero[:, None]
        low = own.min(axis=1)
        high = own.max(axis=1)
        zero = np.zeros_like(own[:, 0])
        values = np.stack([low, high, zero])  # a bound is the same in every round
        is_beyond = np.stack([origin < low[:, None], origin > high[:, None], lost])
        counts = (is_beyond & (own == values[..., None]) & self._is_distinct).sum(axis=2)
        is_steady = values == [ended.min(axis=1), ended.max(axis=1), zero]
        self._num_returns = (self._num_returns + counts) * is_steady
        is_harmed = lost.sum(axis=1) > 1 + self._is_distinct.sum(axis=1) / 16
        for row in np.flatnonzero(is_harmed | (self._num_returns >= 16).any(axis=0))[:1]:
            names = (name for name, x in self._module.named_parameters() if x is self._params[row])
            self._warn(
                "destroy zeros or bounds",
                f" that the local steps keep in `{next(names, 'a parameter outside the module')}`. Use "
                "compression='int4', which leaves a weight exact if no replica moves it. If your steps clamp or "
                "project the weights, also do so once after `fit`.",
            )

    def _warn(self, finding: str, details: str) -> None:
        if finding not in self._has_warned:
            self._has_warned.add(finding)
            rank_zero_warn(f"{self._subject} {finding}{details}")
