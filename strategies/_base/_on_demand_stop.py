"""Agree on the batch before which all ranks react to a signal, without a collective until one arrives."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from threading import Lock
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore

from lightning_sgd.strategies._base.preemption import Note, SharedStop
from lightning_sgd.strategies._comm.collectives import ABORT_SECONDS, Purpose
from lightning_sgd.strategies._comm.in_flight import ThreadedWork

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies._comm.collectives import Collectives

_STOP, _CLOSE = "stop", "close"
_LONGEST_WAIT = timedelta(days=20)  # in milliseconds, it must fit into 32 bits


class _OnDemandStop(SharedStop):
    """Lets ranks drift apart freely; after a signal, slower ranks catch up with the fastest, and all react there.

    A signaled rank requests a stop in the store, where a thread of every rank awaits that. Each thread then pauses its
    rank before the next batch, until all know the latest of these batches. It takes a thread, because the rank itself
    may be blocked in a round that the signaled rank has yet to reach.
    """

    def __init__(self, trainer: Trainer, exchange: Collectives, every_n_batches: int) -> None:
        super().__init__(trainer, exchange, every_n_batches)
        store: Any = exchange.store  # torch's stubs lack `clone`
        # The store outlives a run, and under torchrun even a process that died before it came here.
        (run,) = max(exchange.gather_numbers([store.add("lightning_sgd/stop/runs", 1)]))
        # The thread needs a connection of its own: one that waits serves no other request.
        self._store, self._own_store = (
            PrefixStore(f"lightning_sgd/stop/{run}", each) for each in (store, store.clone())
        )
        self._lock, self._batch, self._num_requests = Lock(), 0, 0
        self._watch()

    def _watch(self) -> None:
        """Await the next request; training continues after SLURM's signal, and may get another."""
        self._num_requests += 1
        self._key = str(self._num_requests)
        self._stop_before: int | None = None  # this rank's proposal, then the agreed batch
        self._thread = ThreadedWork(self._agree, after=[])

    def _agree(self) -> None:
        while not self._own_store.check([self._key]):
            with suppress(dist.DistStoreError):  # the timeout
                self._own_store.wait([self._key], _LONGEST_WAIT)
        if self._own_store.get(self._key).decode() == _STOP:
            with self._lock:
                proposal = self._stop_before = self._stop_before or self._batch + 1
            self._stop_before = self.exchange._largest(proposal)

    def check(self) -> None:
        """React to signals before the agreed batch; Lightning calls this before every batch."""
        is_requested = self.is_signalled or (self._notes[Note.REQUEUE] and not self._was_requeued)
        with self._lock:
            self._batch += 1
            is_first = is_requested and self._stop_before is None
            is_first &= self._batch % self.every_n_batches == 0
            if is_first:
                self._stop_before = self._batch
        if self._stop_before is None:
            return
        step = self.trainer.global_step
        with self.exchange._timed(Purpose.STATE, step):
            if is_first:
                self._store.set(self._key, _STOP)
            self._thread.wait()
        if self._batch == self._stop_before:
            # Also a barrier: slower ranks need this one for its background exchanges, and for the store.
            self._react(self.exchange.wait_any(self.exchange.start_any(self._notes, step)))
            self._watch()

    def finish(self) -> None:
        """Tell all ranks of a SIGTERM that came too late for this run."""
        # A rank that has requested a stop comes here only after all threads have answered.
        self._pending = self.exchange.start_any(self._notes, self.trainer.global_step)
        super().finish()

    def remove(self) -> None:
        """End the threads of all ranks, and restore Lightning's handlers and hook; the run has ended or failed."""
        with suppress(dist.DistError):  # the thread has then failed too
            self._store.set(self._key, _CLOSE)
        self._thread._join(ABORT_SECONDS)
        super().remove()
