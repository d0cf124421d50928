"""The places of tensors in the blocks of a quantizer."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import itemgetter

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import subtract

BLOCK = 256
"""Numbers that share a scale."""

Pieces = Iterator[tuple[slice, slice]]


class BlockLayout:
    """Maps a vector of consecutive tensors to blocks, in which each begins at a multiple of ``alignment``.

    Args:
        part: An index and a count. The layout covers only that one of so many equal slices of the blocks.

    Attributes:
        starts: Where each tensor begins in the elements of the slice; negative if before it.
    """

    def __init__(
        self, sizes: Sequence[int], alignment: int, part: tuple[int, int] = (0, 1)
    ) -> None:
        padded = [size + -size % alignment for size in sizes]
        self.num_blocks = -(-sum(padded) // (BLOCK * part[1]))
        self.starts = list(accumulate(padded, initial=-part[0] * self.num_blocks * BLOCK))[:-1]
        runs: dict[int, list[int]] = {}  # tensors without padding between them take one kernel
        for start, size, end in zip(self.starts, sizes, accumulate(sizes), strict=True):
            shift = end - size - start
            runs.setdefault(shift, [start, start, shift])[1] += size
        self._runs = list(runs.values())

    def pieces(self, first: int, count: int) -> Pieces:
        """Yield matching ranges in the elements of ``count`` blocks from ``first`` on, and in the vector."""
        low, high = first * BLOCK, min(first + count, self.num_blocks) * BLOCK
        for start, stop, shift in self._runs[bisect_right(self._runs, low, key=itemgetter(1)) :]:
            begin, end = max(start, low), min(stop, high)
            if begin >= end:
                return
            yield slice(begin - low, end - low), slice(begin + shift, end + shift)

    def displacement(
        self, now: Tensor, origin: Tensor, first: int, count: int, *, is_finite: bool
    ) -> Tensor:
        """Return some blocks of the difference of two vectors, padded with zeros."""
        moved = now.new_empty(count * BLOCK)
        gaps = []
        end = 0
        for here, there in self.pieces(first, count):
            subtract(now[there], origin[there], moved[here], is_finite=is_finite)
            gaps.append(moved[end : here.start])
            end = here.stop
        if gaps := [gap for gap in (*gaps, moved[end:]) if len(gap)]:
            torch._foreach_zero_(gaps)
        return moved.view(count, BLOCK)
