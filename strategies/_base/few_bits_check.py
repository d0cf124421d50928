"""Warn if rounds of few bits are unstable, or destroy the zeros or bounds of a parameter."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._tensors.devices import to_host, upload
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements

WIDTH = 128
"""Most weights of a parameter that are sampled."""

_STRIDE = (
    2_654_435_761  # a prime, so that the samples are distinct and spread over rows and columns
)


class FewBitsCheck:
    """Compares samples of one fragment in consecutive rounds, on rank 0. Each warning comes once."""

    def __init__(self, module: nn.Module, compression: str) -> None:
        self._module, self._subject = module, f"Rounds with compression='{compression}'"
        self._began_at_zero: dict[Tensor, bool] = {}
        self._has_warned: set[str] = set()

    def follow(self, tensors: Sequence[Tensor]) -> None:
        """Forget the earlier rounds, and watch these parameters."""
        new = [x for x in tensors if x not in self._began_at_zero]
        found = to_host([elements(x).any() for x in new])
        self._began_at_zero |= {x: not is_set for x, is_set in zip(new, found, strict=True)}
        self._tensors, self._indices = tensors, list[Tensor]()
        self._last: tuple[Tensor, Tensor, Tensor] | None = None
        self._records: list[float] = []
        self._largest_lr, self._cosines, self._num_returns = 1e-30, torch.zeros(4), torch.zeros(())

    def sample(
        self, own: FlatBuffers, origin: FlatBuffers, lr: float | Tensor | None
    ) -> list[Tensor]:
        """Return the arguments of :meth:`judge`, on the device."""
        if not self._indices:
            groups = [[i for i in each if own.views[i].numel()] for each in own.members]
            places = torch.tensor([[x.storage_offset(), x.numel()] for x in own.views])
            for group, buffer in zip(groups, own.buffers, strict=True):
                index = places[group, :1] + torch.arange(WIDTH) * _STRIDE % places[group, 1:]
                self._indices.append(upload(index, buffer.device))
            rows = [i for group in groups for i in group]
            self._params = [self._tensors[i] for i in rows]
            self._is_distinct = torch.arange(WIDTH) < places.view(-1, 2)[rows, 1:]
        pairs = zip(own.buffers + origin.buffers, 2 * self._indices, strict=True)
        return [torch.as_tensor(1.0 if lr is None else lr).clone(), *(x[i] for x, i in pairs)]

    def judge(self, lr: Tensor, *samples: Tensor) -> None:
        """Compare this rank's weights at the end of a round, and their origin, with those of the round before."""
        if not self._params:
            return
        self._largest_lr = max(self._largest_lr, float(lr))
        own, origin = torch.cat(samples).chunk(2)
        for dtype in {x.dtype for x in self._params if x.itemsize < 4}:  # as the parameters got it
            rows = torch.tensor([x.dtype == dtype for x in self._params])
            origin[rows] = origin[rows].to(dtype).to(origin.dtype)
        ended, began, moves = self._last or (origin, origin, origin.new_zeros(5, origin.numel()))
        moved = (origin - began).nan_to_num_(0, 0, 0) * self._is_distinct
        moves = torch.cat(
            [moved.view(1, -1) / self._largest_lr, moves[:-1]]
        )  # a warm-up is no growth
        self._last = own, origin, moves
        self._check_growth(moves)
        self._check_constraints(began, ended, origin, own)

    def _check_growth(self, moves: Tensor) -> None:
        """Count the doublings of rounds that reverse one of the last four; with momentum, it is not the latest."""
        lengths = moves.norm(dim=1)
        cosines = (moves[1:] * moves[0]).sum(dim=1) / (lengths[1:] * lengths[0])
        self._cosines += 0.2 * (cosines.nan_to_num(0, 0, 0) - self._cosines)
        if self._cosines.min() > -0.3:
            self._records = []
        elif lengths.min() > 2 * max(self._records, default=0):  # a spike is no growth either
            self._records.append(float(lengths.min()))
        if len(self._records) > 3:
            self._warn(
                "look unstable",
                ": they reverse each other, and have grown more than 8 times. Use more bits, such as "
                "compression='int4', or lower the learning rate or the period.",
            )

    def _check_constraints(self, began: Tensor, ended: Tensor, origin: Tensor, own: Tensor) -> None:
        """Find many zeros that a round has moved, or steps that keep returning weights to one exact value."""
        is_new = torch.tensor([self._began_at_zero[x] for x in self._params]) | ~began.any(dim=1)
        self._began_at_zero.update(zip(self._params, is_new.tolist(), strict=True))
        lost = (ended == 0) & (origin != 0) & ((began != 0) | ~is_new[:, None]) & self._is_distinct
        (low, high), (last_low, last_high) = (x.aminmax(dim=1, keepdim=True) for x in (own, ended))
        returned = [
            (own == low) & (origin < low),
            (own == high) & (origin > high),
            (own == 0) & lost,
        ]
        is_steady = torch.stack([low == last_low, high == last_high, low <= high]).squeeze(2)
        counts = (torch.stack(returned) & self._is_distinct).sum(dim=2)
        self._num_returns = (self._num_returns + counts) * is_steady
        is_harmed = lost.sum(dim=1) > 1 + self._is_distinct.sum(dim=1) / 16
        for row in (is_harmed | (self._num_returns >= 16).any(dim=0)).nonzero()[:1]:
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
