"""The few numbers that processes tell each other through shared memory while they train."""

from __future__ import annotations

import torch

from lightning_sgd.functional.distributed.hogwild import NUM_COUNTS

WIDTH = 16
"""Numbers of a rank: 128 bytes, so that no two ranks write to the same line of a processor's cache."""


class Board:
    """A table with a row for each rank, which that rank alone writes.

    Args:
        table: Zeros of shape (P, ``WIDTH``) in shared memory.

    Attributes:
        counts: Updates and delays, for :class:`~lightning_sgd.functional.distributed.hogwild.DelayRecord`.
        nonfinite_steps: For the rank that first applied a non-finite gradient, that step; otherwise 0.
    """

    def __init__(self, table: torch.Tensor) -> None:
        self.counts = table.numpy()[:, :NUM_COUNTS]
        self.nonfinite_steps = table.numpy()[:, -1]

    @staticmethod
    def make_table(num_ranks: int) -> torch.Tensor:
        """Return an empty table."""
        return torch.zeros(num_ranks, WIDTH, dtype=torch.int64)
