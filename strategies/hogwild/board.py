"""The few numbers that processes tell each other through shared memory while they train."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Any

import torch

from lightning_sgd.functional.distributed.hogwild import NUM_COUNTS
from lightning_sgd.strategies._base.preemption import Note, SharedStop
from lightning_sgd.strategies._comm.collectives import Purpose

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies._comm.collectives import Collectives

WIDTH = 16
"""Numbers of a rank: 128 bytes, so that no two ranks write to the same line of a processor's cache."""

SETTLING_SECONDS = 2e-3
"""Far longer than a processor takes to show to the others what it has written."""


class Board:
    """A table with a row for each rank, which that rank alone writes.

    Args:
        table: Zeros of shape (P, ``WIDTH``) in shared memory.

    Attributes:
        counts: Updates and delays, for :class:`~lightning_sgd.functional.distributed.hogwild.DelayRecord`.
        notes: Which signals each rank has received.
        batches: The batch that each rank begins.
        decision: Written by rank 0: number of the decisions that were begun and that were made, the batch before which
            all react, and to which signals.
        nonfinite_steps: For the rank that first applied a non-finite gradient, that step; otherwise 0.
    """

    def __init__(self, table: torch.Tensor) -> None:
        self.counts, self.notes, self.batches, self.decision = _split(table.numpy())
        self.nonfinite_steps = table.numpy()[:, -1]

    @staticmethod
    def make_table(num_ranks: int) -> torch.Tensor:
        """Return an empty table."""
        return torch.zeros(num_ranks, WIDTH, dtype=torch.int64)


def _split(table: Any) -> tuple[Any, Any, Any, Any]:
    ends = NUM_COUNTS, NUM_COUNTS + len(Note), NUM_COUNTS + len(Note) + 1
    columns = table[:, : ends[0]], table[:, ends[0] : ends[1]], table[:, ends[1]]
    return *columns, table[0, ends[2] : ends[2] + 3 + len(Note)]


class BoardStop(SharedStop):
    """Agreement on the batch after which all ranks react to a signal, which costs nothing before there is one.

    A rank that receives a signal notes it on the board. Rank 0 looks there before its next batch, and decides that all
    react before the batch after the latest that any rank has begun; slower ranks train until they are there.

    Args:
        trainer: Its signal handlers and its hook are replaced until :meth:`remove`.
        exchange: Connects the ranks.
        every_n_batches: How often ranks look; 0 for never: a rank reacts alone.
        board: Shared by the ranks.
        look_for_lost: Raises if a rank has ended, so that nobody waits for its decision.
    """

    def __init__(
        self,
        trainer: Trainer,
        exchange: Collectives,
        every_n_batches: int,
        board: Board,
        look_for_lost: Callable[[], None],
    ) -> None:
        super().__init__(trainer, exchange, every_n_batches)
        self.board, self.look_for_lost = board, look_for_lost
        self._batches, self._answered = count(1), 0
        own: Any = board.notes[exchange.rank]
        own[:] = self._notes
        self._notes = own  # handlers write to the board

    def check(self) -> None:
        """React to signals before the batch that rank 0 has decided; Lightning calls this before every batch.

        Raises:
            SIGTERMException: After SIGTERM, on all ranks before the same batch.
            KeyboardInterrupt: After Ctrl-C, likewise.
        """
        batch = next(self._batches)
        if not self.every_n_batches or batch % self.every_n_batches:
            return
        board = self.board
        # Written before `decision` is read, and read by rank 0 after it has begun a decision: a rank that does not see
        # that decision yet is seen by it.
        board.batches[self.exchange.rank] = batch
        if self.exchange.rank == 0:
            self._decide()
        while board.decision[0] > board.decision[1]:
            self.look_for_lost()
            time.sleep(SETTLING_SECONDS / 10)
        is_new = board.decision[1] > self._answered
        if is_new and batch >= board.decision[2]:
            self._answered = int(board.decision[1])
            # Nobody leaves while slower ranks still train: they would take it for lost.
            self.exchange.meet(Purpose.STATE, int(board.decision[1]))
            self._react(board.decision[3:].astype(bool).tolist())

    def _decide(self) -> None:
        notes = self.board.notes.any(axis=0)
        notes[Note.REQUEUE] &= not self._was_requeued
        decision = self.board.decision
        if not notes.any() or decision[1] > self._answered:
            return
        decision[0] += 1
        time.sleep(SETTLING_SECONDS)
        decision[2] = self.board.batches.max() + self.every_n_batches
        decision[3:] = notes
        decision[1] = decision[0]

    def finish(self) -> None:
        """Leave a SIGTERM that came too late for this training to Lightning, which stops what follows."""
        if self.board.notes[:, Note.TERMINATE].any():
            self._let_lightning_know()
        self.remove()
