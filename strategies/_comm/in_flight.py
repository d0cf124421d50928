"""Communication that has been started and not been waited for yet."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import reduce
from threading import Event, Thread
from typing import TYPE_CHECKING, Generic, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.strategies._comm.failures import FailureReports, is_failed_exchange
from lightning_sgd.strategies._comm.stopwatch import Stopwatch

if TYPE_CHECKING:
    from datetime import timedelta

FAN_OUT = 16
"""Children of a rank in a tree: an all-reduce takes two hops for 17 ranks, and four for 273."""

SPIN_SECONDS = 0.05
"""How long to poll without sleeping; after that, a millisecond of latency no longer matters."""

REPORT_SECONDS = 1.0
"""Interval at which a waiting rank asks the store whether another one has failed."""

TIMEOUT_FRACTION = 0.9
"""Fraction of the timeout after which a rank gives up. At the full timeout, NCCL's watchdog ends the process."""

T = TypeVar("T")
U = TypeVar("U")


class Pending(Generic[T]):
    """The result of an exchange, which may still be on its way. Without arguments, nothing is pending.

    Args:
        receive: Waits for the exchange, and returns its result.

    Attributes:
        result: ``None`` until it has arrived, and if the exchange has failed.
    """

    def __init__(self, receive: Callable[[], T] | None = None, *, result: T | None = None) -> None:
        self._receive = receive
        self.result = result

    def wait(self) -> T | None:
        """Wait for the exchange unless that has been tried, and return the result."""
        receive, self._receive = self._receive, None
        if receive is not None:
            self.result = receive()
        return self.result

    def get(self) -> T:
        """Wait for a result that must come."""
        result = self.wait()
        assert result is not None
        return result

    def take(self) -> T | None:
        """Wait for the result, and leave nothing pending."""
        result = self.wait()
        self.result = None
        return result

    def then(self, convert: Callable[[T], U]) -> Pending[U]:
        """Return a pending function of the result."""
        return Pending(lambda: convert(self.get()))


class ThreadedWork:
    """Runs blocking collectives in a thread, behind the interface of ``dist.Work``.

    Args:
        run: Calls the collectives.
        after: What must finish first.
    """

    def __init__(self, run: Callable[[], None], after: Sequence[dist.Work | ThreadedWork]) -> None:
        self._error: Exception | None = None
        # A daemon, so that a failing process does not wait for its peers.
        self._thread = Thread(target=self._run, args=(run, after), daemon=True)
        self._thread.start()

    def _run(self, run: Callable[[], None], after: Sequence[dist.Work | ThreadedWork]) -> None:
        try:
            for work in after:
                work.wait()
            run()
        except Exception as error:  # raised by `wait`
            # Even cleared frames keep their closures, and so a group whose closing must alert the other ranks.
            self._error = error.with_traceback(None) if is_failed_exchange(error) else error

    @property
    def is_running(self) -> bool:
        """Whether the thread has neither returned nor failed."""
        return self._thread.is_alive()

    def join(self, seconds: float) -> None:
        """Wait for the thread for a limited time, and drop its error, whose traceback may hold a process group."""
        self._thread.join(seconds)
        self._error = None

    def wait(self, seconds: float | None = None) -> None:
        """Wait for the thread, and raise its error."""
        self._thread.join(seconds)
        if self.is_running:
            raise dist.DistNetworkError(f"No answer within {seconds} s.")
        if self._error is not None:
            raise self._error


@dataclass(eq=False, kw_only=True)
class InFlight:
    """Asynchronous operations that belong together.

    Attributes:
        on_device: Whether they run in the queue of a device, as with NCCL.
    """

    step: int
    on_device: bool = False
    works: list[dist.Work | ThreadedWork] = field(default_factory=list)

    def wait(self) -> None:
        """Wait until all operations have finished; with NCCL, it is the device that waits, not the host."""
        # The list is emptied first: a failed operation that stays referenced keeps its connections open.
        works, self.works = self.works, []
        for work in works:
            work.wait()


@dataclass(eq=False, kw_only=True)
class PendingSendRecv(InFlight):
    """Messages to and from neighbours; ``receive`` holds the buffers by source rank."""

    receive: Mapping[int, Sequence[Tensor]]
    wires: Mapping[int, Sequence[Tensor]]  # what arrives: the buffers, or slices of them


@dataclass(eq=False, kw_only=True)
class PendingMean(InFlight):
    """A mean over all ranks in ``flat``, which must not be touched meanwhile."""

    flat: FlatBuffers
    wires: list[Tensor]  # what is sent: the buffers, or this rank's slices of them


def tree(group: dist.ProcessGroup) -> tuple[list[int], range]:
    """Return the parent of this rank, unless it is the root, and its children."""
    rank = group.rank()
    ranks = range(group.size())
    parents = [(rank - 1) // FAN_OUT] if rank > 0 else []
    first_child = FAN_OUT * rank + 1
    return parents, ranks[first_child : first_child + FAN_OUT]


def all_reduce_on_tree(
    numbers: Tensor, op: Callable[[Tensor, Tensor], Tensor], group: dist.ProcessGroup, tag: int
) -> None:
    """All-reduce in a few hops, where gloo's ring takes two per rank. Threads with different tags may share a group."""
    parents, children = tree(group)
    rows = [numbers.clone() for _ in range(1 + len(children))]
    # Early, because gloo sends only when it has heard that the receiver is ready.
    answer = [group.recv([numbers], parent, tag) for parent in parents]
    for work in [group.recv([row], x, tag) for row, x in zip(rows[1:], children, strict=True)]:
        work.wait()
    combined = reduce(op, rows)
    for work in [group.send([combined], parent, tag) for parent in parents] + answer:
        work.wait()
    result = numbers if parents else numbers.copy_(combined)
    for work in [group.send([result], child, tag) for child in children]:
        work.wait()


def start_messages(
    send: Mapping[int, Sequence[Tensor]],
    receive: Mapping[int, Sequence[Tensor]],
    group: dist.ProcessGroup | None,
    first_tag: int = 0,
) -> list[dist.Work]:
    """Start all receives, then all sends.

    Args:
        first_tag: Tag of the first message of each pair; gloo matches messages by tag.
    """
    # Receives first: gloo tells the sender that a receiver is ready, and that notice would queue behind the
    # receiver's own sends. The two directions would then take turns.
    operations = [
        dist.P2POp(dist.irecv, buffer, group=group, tag=tag, group_peer=peer)
        for peer, buffers in receive.items()
        for tag, buffer in enumerate(buffers, first_tag)
    ]
    operations += [
        dist.P2POp(dist.isend, buffer, group=group, tag=tag, group_peer=peer)
        for peer, buffers in send.items()
        for tag, buffer in enumerate(buffers, first_tag)
    ]
    works: list[dist.Work] = dist.batch_isend_irecv(operations) if operations else []
    return works


class DeviceQueue:
    """Waits for NCCL as ``Work.wait`` does for gloo: it blocks the host, and raises if a rank has failed.

    NCCL's ``wait`` only orders the device's queue. The host would block at its next read, where it can notice nothing,
    until the watchdog ends the process without a diagnosis or an emergency checkpoint.

    Attributes:
        stopwatch: Times waits on the device, so that the computation queued before them does not count.
    """

    def __init__(self, device: torch.device, reports: FailureReports, timeout: timedelta) -> None:
        self.stopwatch = Stopwatch.of(device)
        self._new_event = torch.get_device_module(device).Event
        self._reports = reports
        self._num_old_reports = reports.count()
        self._seconds = TIMEOUT_FRACTION * timeout.total_seconds()

    def read(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Wait for everything queued so far, and return CPU copies of some tensors, in one synchronization.

        Args:
            tensors: Small tensors to copy.

        Raises:
            DistBackendError: If another rank reports a failure meanwhile, or the timeout is near.
        """
        copies = [tensor.to("cpu", non_blocking=True) for tensor in tensors]
        event = self._new_event()
        event.record()
        # Not from the start of the communication: the event also waits for all computation queued since.
        since = time.monotonic()
        while not event.query():
            if time.monotonic() > since + SPIN_SECONDS:
                self._wait(event, since + self._seconds)
                break
            time.sleep(0)  # releases the GIL for the threads that load data
        return copies

    def _wait(self, event: torch.Event, deadline: float) -> None:
        done = Event()
        failed = Event()
        # In a thread, because a store whose host is stopped blocks without a limit.
        Thread(target=self._watch_reports, args=(done, failed), daemon=True).start()
        try:
            while not event.query():
                if failed.wait(1e-3):
                    raise dist.DistBackendError("Another rank has failed.")
                if time.monotonic() > deadline:
                    raise dist.DistBackendError(f"Timed out after {self._seconds:g} s.")
        finally:
            done.set()

    def _watch_reports(self, done: Event, failed: Event) -> None:
        with suppress(Exception):  # the store's host is gone, which is a failure too
            while True:
                if done.wait(REPORT_SECONDS):
                    return
                if self._reports.count() > self._num_old_reports:
                    break
        failed.set()
