"""Wait for communication that runs in the queue of a GPU."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from threading import Event, Thread
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd.strategies._comm.stopwatch import Stopwatch

if TYPE_CHECKING:
    from datetime import timedelta

    from lightning_sgd.strategies._comm.failures import FailureReports

SPIN_SECONDS = 0.05
"""How long to poll without sleeping; after that, a millisecond of latency no longer matters."""

REPORT_SECONDS = 1.0
"""Interval at which a waiting rank asks the store whether another one has failed."""

TIMEOUT_FRACTION = 0.9
"""Fraction of the timeout after which a rank gives up. At the full timeout, NCCL's watchdog ends the process."""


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
        self._reports, self._num_old_reports = reports, reports.count()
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
        done, failed = Event(), Event()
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
