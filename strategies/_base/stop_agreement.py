"""Agree on the batch before which all ranks react to a signal, and keep the ranks close enough to get there soon."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from datetime import timedelta
from enum import IntEnum
from threading import Event, Lock
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from lightning_sgd.strategies._comm.collectives import Purpose, place
from lightning_sgd.strategies._comm.diagnosis import raise_stray
from lightning_sgd.strategies._comm.groups import ABORT_SECONDS
from lightning_sgd.strategies._comm.in_flight import ThreadedWork

if TYPE_CHECKING:
    from lightning_sgd.strategies._comm.collectives import Collectives
    from lightning_sgd.strategies._comm.in_flight import PendingNumbers

NEVER = 2**62
"""The position that a rank proposes when it has no batch left."""

POLL_SECONDS, MAX_POLLS_PER_SECOND = 0.02, 2000
"""The shortest pause between a rank's requests to the store, and the most that all ranks make together."""

RECONNECT_TIMEOUT = timedelta(seconds=5)
"""A signaled rank gives up on a store whose host has died, well within a grace period."""


class StopAgreement:
    """Finds the earliest position that no rank has passed, once a rank asks for one. Constructing it is a collective.

    The rank sets a key in the store, which a thread of every rank polls. Each thread then holds its rank before the
    next batch, until all know the latest of these positions. It takes a thread, because the rank itself may be blocked
    in a round that the signaled rank has yet to reach. Polling keeps a gateway from dropping the connection as idle.

    Args:
        is_wanted: Whether this rank asks for a stop; also called in the thread.
    """

    def __init__(self, exchange: Collectives, is_wanted: Callable[[], bool]) -> None:
        self._exchange, self._is_wanted = exchange, is_wanted
        # The store outlives a run.
        (run,) = max(exchange.gather_numbers([exchange.store.add("lightning_sgd/stop/runs", 1)]))
        self._prefix, self._num_requests = f"lightning_sgd/stop/{run}", 0
        self._lock, self._position, self._is_closed = Lock(), 0, False
        # A connection of its own, so that the rank's requests do not queue behind those of the thread.
        self._store: Any = exchange.store.clone()  # type: ignore[attr-defined]  # not in torch's stubs
        self.watch()
        atexit.register(self.close)  # a thread that returns from torch while Python exits aborts it

    def watch(self) -> None:
        """Await the next request; training continues after SLURM's signal, and may get another."""
        self._num_requests += 1
        self._stop_at: int | None = None  # this rank's proposal, then the agreed position
        self._wake = Event()
        self._thread = ThreadedWork(self._agree, after=[])

    def is_due(self, position: int, step: int) -> bool:
        """Pass a position, and tell whether it is the agreed one or later. This blocks only after a request."""
        with self._lock:
            self._position = position
            if self._stop_at is None and (position == NEVER or self._is_wanted()):
                self._stop_at = position
        if self._stop_at is None and self._thread.is_running:
            return False
        self._wake.set()
        with self._exchange.timed(Purpose.STATE, step):
            self._thread.wait(self._exchange.timeout.total_seconds() + ABORT_SECONDS)
        return position >= (self._stop_at or NEVER)

    def close(self) -> None:
        """End the thread without an answer to the others."""
        atexit.unregister(self.close)
        self._is_closed = True
        self._wake.set()
        self._thread.join(ABORT_SECONDS)

    def _agree(self) -> None:
        pause = max(POLL_SECONDS, self._exchange.num_ranks / MAX_POLLS_PER_SECOND)
        while not (self._is_closed or self._stop_at == NEVER or self._is_requested()):
            self._wake.wait(pause)
        if not self._is_closed:
            with self._lock:
                proposal = self._stop_at = self._stop_at or self._position + 1
            self._stop_at = self._exchange.largest(proposal)

    def _is_requested(self) -> bool:
        key = f"{self._prefix}/{self._num_requests}"
        try:
            if self._is_wanted():
                self._store.add(key, 1)  # unlike `set`, it fails if the request does not arrive
            return bool(self._store.check([key]))
        except dist.DistNetworkError:
            self._reconnect()
            return False

    def _reconnect(self) -> None:
        self._store.set_timeout(RECONNECT_TIMEOUT)
        try:
            self._store = self._store.clone()
        except dist.DistError:
            if self._is_wanted():  # otherwise training goes on, and the network may come back
                raise


class Phase(IntEnum):
    """What a rank is doing."""

    TRAINING = 0
    PAUSING = 1  # it enters a validation, a checkpoint or the end of training
    VALIDATING = 2
    VALIDATED = 3  # it has no validation batch left


class Pace:
    """Keeps ranks less than two intervals apart: each reports to all others, and waits for their previous reports.

    Ranks that meet in every interval anyway, as in a round, never wait here.

    Attributes:
        have_all_validated: Whether all ranks had finished the running validation at their previous reports.
    """

    def __init__(self, exchange: Collectives) -> None:
        self._exchange, self._num_batches, self.have_all_validated = exchange, 0, False
        self._pending: PendingNumbers | None = None
        self._phases: list[int] = []

    def count(self, num_batches: int) -> int:
        """Add batches, and return their number since the last report."""
        self._num_batches += num_batches
        return self._num_batches

    def report(self, phase: Phase, step: int) -> None:
        """Wait for the previous reports, and start the next."""
        self.wait(step)
        self.have_all_validated = {phase, *self._phases} == {Phase.VALIDATED}
        self._num_batches, self._pending = 0, self._exchange.start_numbers(phase, step)

    def wait(self, step: int) -> None:
        """Wait for the last reports; raise if a rank has left the training, and so will not report again."""
        pending, self._pending = self._pending, None
        if pending is None:
            return
        self._phases = self._exchange.wait_numbers(pending)
        kinds = [min(phase, Phase.VALIDATING) for phase in self._phases]
        for peer, kind in enumerate(kinds):
            if kind != kinds[self._exchange.rank]:
                raise_stray(self._exchange, peer, place(Purpose.STATE, step))
