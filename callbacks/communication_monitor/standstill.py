"""Say where every rank is when training stands still."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Hashable, Sequence
from threading import Event, Thread
from typing import TYPE_CHECKING

from lightning.pytorch import Trainer
from torch.distributed.distributed_c10d import PrefixStore, Store

from lightning_sgd._tensors.process_groups import default_group, store_of
from lightning_sgd.callbacks.communication_monitor.latecomers import name_ranks
from lightning_sgd.strategies._comm.failures import NO_STORE, FailureReports

if TYPE_CHECKING:
    from lightning_sgd.callbacks.communication_monitor.waits import Waits

_log = logging.getLogger(__name__)


class StandstillWatch(Thread):
    """Compare the places of all ranks when this one has made no progress for a while.

    A rank that hangs keeps the others waiting, so that all threads of this kind wake up at about the same time. Each
    stores its place in the key-value store of the process group, which works without any collective. The first rank
    that could do so reads and logs all of them. It is a thread because the main one is inside the exchange that hangs.

    Args:
        seconds: How long a standstill lasts before it is reported.
        progress: Return something that changes while training goes on.
        place: Return where this rank is, in words that continue "rank 3 …".
        interval: Return a number that is equal on all ranks, and grows. There is one report for each.
    """

    def __init__(
        self,
        rank: int,
        hosts: Sequence[str],
        store: Store,
        seconds: float,
        *,
        progress: Callable[[], Hashable],
        place: Callable[[], str],
        interval: Callable[[], int],
    ) -> None:
        super().__init__(name="lightning_sgd.standstill", daemon=True)
        self.rank = rank
        self.hosts = hosts
        self.store = store
        self.seconds = seconds
        self.progress = progress
        self.place = place
        self.interval = interval
        self._ended = Event()

    def run(self) -> None:
        """Look at the progress from time to time."""
        seen = self.progress()
        since = time.monotonic()
        told = -1
        while not self._ended.wait(self.seconds / 10):
            if seen != (now := self.progress()):
                seen = now
                since = time.monotonic()
            elif time.monotonic() - since > self.seconds and told != (number := self.interval()):
                told = number
                found = self._compare_places(number)
                if found and seen == self.progress():
                    _log.warning("No progress for %.3g s: %s", time.monotonic() - since, found)

    def end(self) -> None:
        """Stop watching."""
        self._ended.set()

    def _compare_places(self, number: int) -> str:
        """Return where all ranks are; empty where another one says so."""
        # Long enough for ranks that stopped a step later, and looked last just before that.
        patience = self.seconds / 5
        store = PrefixStore(f"standstill/{number}", self.store)
        reports = FailureReports(self.rank, len(self.hosts), store, patience)
        if not reports.publish(self.place()):
            return NO_STORE if self.rank == 1 else ""
        if self._ended.wait(patience):
            return ""
        ranks_at: dict[str | None, list[int]] = {}
        try:
            if any(reports.read(rank) for rank in range(self.rank)):
                return ""
            for rank in range(len(self.hosts)):
                ranks_at.setdefault(reports.read(rank), []).append(rank)
        except Exception:  # torch has no one type of error for a store that is gone
            return ""
        silent = "no answer: stopped, killed, or unreachable"
        said = (
            f"{name_ranks(ranks, self.hosts)}: {place or silent}"
            for place, ranks in ranks_at.items()
        )
        return f"{'; '.join(said)}."


def watch_progress(
    trainer: Trainer,
    hosts: Sequence[str],
    seconds: float,
    waits: Waits | None,
    interval: Callable[[], int],
) -> StandstillWatch:
    """Start to watch a training.

    Args:
        trainer: Knows the batch.
        hosts: Names of the hosts by rank.
        seconds: How long a standstill lasts before it is reported.
        waits: Know the last exchange; ``None`` if nobody does.
        interval: Return a number that is equal on all ranks, and grows.
    """
    loop = trainer.fit_loop.epoch_loop
    batches = loop.batch_progress.total
    validated = loop.val_loop.batch_progress.total

    def place() -> str:
        where = f"{'validation after' if trainer.validating else 'in'} batch {batches.ready}"
        if waits is None:
            return where
        exchange = "waits in the" if waits.is_waiting else "after the"
        return f"{where}, {exchange} exchange of {waits.place}"

    watch = StandstillWatch(
        trainer.global_rank,
        hosts,
        store_of(default_group()),
        seconds,
        progress=lambda: (batches.ready, batches.completed, validated.ready),
        place=place,
        interval=interval,
    )
    watch.start()
    return watch
