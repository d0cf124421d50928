"""Agree on the batch before which all ranks react to a signal, and keep the ranks close enough to get there soon."""

import atexit
from collections.abc import Callable
from datetime import timedelta
from threading import Condition, Event
from typing import Any

import torch
import torch.distributed as dist

from lightning_sgd.strategies._comm.collectives import Collectives, Purpose, place
from lightning_sgd.strategies._comm.failures import raise_stray
from lightning_sgd.strategies._comm.groups import ABORT_SECONDS, num_collectives
from lightning_sgd.strategies._comm.in_flight import Pending, ThreadedWork, all_reduce_on_tree

# Strides of a position: a validation or checkpoint, an optimizer step, the end of training.
# A validation batch adds one. A training batch adds one before it is loaded, and one after.
PAUSE = 2**20
STEP = 2**30
END = 2**61

POLL_SECONDS = 0.02
"""The shortest pause between a rank's requests to the store."""
MAX_POLLS_PER_SECOND = 2000
"""The most requests that all ranks make together."""

RECONNECT_TIMEOUT = timedelta(seconds=5)
"""A signaled rank gives up on a store whose host has died, well within a grace period."""


class StopAgreement:
    """Holds all ranks where none needs another, once a rank asks for a stop. Constructing it is a collective.

    The rank sets a key in the store, which a thread of every rank polls. It takes a thread, because the rank itself may
    be blocked in a round. Polling keeps a gateway from dropping the connection as idle.

    From then on, ranks wait before a batch, while the threads compare them. A rank continues if it is behind another,
    or if one that still runs has started a collective that it has not. The ranks agree once all wait at one position.

    Args:
        is_wanted: Whether this rank asks for a stop; also called in the thread.
    """

    def __init__(self, exchange: Collectives, is_wanted: Callable[[], bool]) -> None:
        self._exchange = exchange
        self._is_wanted = is_wanted
        # The store outlives a run.
        (run,) = max(exchange.gather_numbers([exchange.store.add("lightning_sgd/stop/runs", 1)]))
        self._prefix = f"lightning_sgd/stop/{run}"
        self._num_requests = 0
        self._changed = Condition()
        self._is_closed = False
        self._position = 0
        self._waits_at = 0  # 0 while this rank runs
        # The last positions at which data without a length have ended: here, and on any rank.
        self._own_end = 0
        self._latest_end = 0
        self.advance(STEP)
        # A connection of its own, so that the rank's requests do not queue behind those of the thread.
        self._store: Any = exchange.store.clone()  # type: ignore[attr-defined]  # not in torch's stubs
        self.watch()
        atexit.register(self.close)  # a thread that returns from torch while Python exits aborts it

    def watch(self) -> None:
        """Await the next request; training continues after SLURM's signal, and may get another."""
        self._num_requests += 1
        self._needed: list[int] = []  # the position and the collectives that all ranks must reach
        self._has_ended = False
        self._wake = Event()
        self._thread = ThreadedWork(self._run, after=[])

    def advance(self, stride: int) -> None:
        """Move to the next multiple of a stride. All ranks do so equally often, except for batches."""
        with self._changed:
            self._position += stride - self._position % stride
            if stride > 1:
                self._offset = self._position - num_collectives([self._exchange.world])

    @property
    def has_heard(self) -> bool:
        """Whether the request of any rank has arrived."""
        return bool(self._needed)

    def mark_end_of_stream(self) -> None:
        """Let a rank whose loader has failed learn where its data would have ended."""
        self._own_end = self._position

    def is_end_of_stream(self) -> bool:
        """Tell whether another rank has marked this position, or an earlier one of this step or validation."""
        is_recent = self._latest_end // PAUSE == self._position // PAUSE
        return is_recent and self._own_end < self._latest_end <= self._position

    def is_due(self, step: int, *, is_validating: bool = False) -> bool:
        """Tell whether all ranks stop here. This blocks only after a request, and at the end of training."""
        if not (self._needed or self._has_ended or self._position >= 2 * END or self._is_wanted()):
            return False
        self._exchange.wait_for_device(step)  # where a collective may lack another rank
        with self._changed, self._exchange.timed(Purpose.STATE, step):
            # A validation is repeated, so it does not matter how far each rank has come.
            self._waits_at = self._position - is_validating * (self._position % PAUSE)
            self._wake.set()
            seconds = self._exchange.timeout.total_seconds() + ABORT_SECONDS
            self._changed.wait_for(lambda: self._has_ended or not self._held_at(), seconds)
            is_held = self._held_at()
            self._waits_at = 0
            if is_held or self._has_ended:
                self._thread.wait(ABORT_SECONDS)
        return self._has_ended

    def close(self) -> None:
        """End the thread without an answer to the others."""
        atexit.unregister(self.close)
        self._is_closed = True
        self._wake.set()
        self._thread.join(ABORT_SECONDS)

    def _reached(self) -> int:
        """Return the start of the step or pause, plus the collectives in the default group since."""
        return self._offset + num_collectives([self._exchange.world])

    def _held_at(self) -> int:
        """Return the position at which this rank waits; 0 if it runs, or must continue."""
        position, reached = self._needed or (0, 0)
        return self._waits_at if self._position >= position and self._reached() >= reached else 0

    def _run(self) -> None:
        pause = max(POLL_SECONDS, self._exchange.num_ranks / MAX_POLLS_PER_SECOND)
        try:
            while not (self._is_closed or self._position >= 2 * END or self._is_requested()):
                self._wake.wait(pause)
            self._needed = [0, 0]
            while not (self._is_closed or self._compare()):
                self._wake.wait(POLL_SECONDS)
                self._wake.clear()
        finally:
            with self._changed:
                self._has_ended = True
                self._changed.notify_all()

    def _compare(self) -> bool:
        """Tell whether all ranks wait at one position. Only the result can let a waiting rank continue."""
        with self._changed:
            held = self._held_at()
            # The maximum of −held is minus the earliest position, or 0 if any rank runs.
            mine = [held, 0, -held] if held else [self._position, self._reached(), 0]
            mine.append(self._own_end)
        found = torch.tensor(mine, device="cpu")
        all_reduce_on_tree(found, torch.maximum, self._exchange.messages, tag=1)
        with self._changed:
            *self._needed, earliest, self._latest_end = found.tolist()
            self._changed.notify_all()
        return bool(self._needed[0] == -earliest)

    def _is_requested(self) -> bool:
        key = f"{self._prefix}/{self._num_requests}"
        try:
            if self._is_wanted():
                self._store.add(key, 1)  # unlike `set`, it fails if the request does not arrive
            return bool(self._store.check([key]))
        except dist.DistNetworkError:
            self._store.set_timeout(RECONNECT_TIMEOUT)
        try:
            self._store = self._store.clone()
        except dist.DistError:
            if self._is_wanted():  # otherwise training goes on, and the network may come back
                raise
        return False


class Pace:
    """Keeps ranks less than two intervals of steps apart: each reports, and waits for the previous reports."""

    def __init__(self, exchange: Collectives, interval: int | None) -> None:
        self._exchange = exchange
        self._interval = interval
        self.num_steps = 0
        self._pending: tuple[bool, Pending[list[int]]] | None = None

    def report(self, step: int, *, is_pausing: bool = False) -> None:
        """Report the intervals that have passed, and a pause, or a rank that trains on would wait until the timeout."""
        if self._interval:
            num_due, self.num_steps = divmod(self.num_steps, self._interval)
            kinds = [False] * num_due
            if is_pausing:
                kinds.append(True)
            for kind in kinds:
                self.wait(step)
                ranks = torch.full((2,), -1, device="cpu")  # one that trains, and one that pauses
                ranks[int(kind)] = self._exchange.rank
                self._pending = kind, self._exchange.start_numbers(ranks, step)

    def wait(self, step: int, *, if_due: bool = False) -> None:
        """Wait for the last reports; raise if a rank has left the training, and so will not report again."""
        is_early = if_due and self.num_steps < (self._interval or 0)
        if self._pending is None or is_early:
            return
        is_pausing, reports = self._pending
        self._pending = None
        training, pausing = reports.get()
        stray = training if is_pausing else pausing
        if stray >= 0:
            raise_stray(self._exchange, stray, place(Purpose.STATE, step))
