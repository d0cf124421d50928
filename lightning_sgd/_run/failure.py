"""Limit the time for which findings hold back the exception that ends a run. No thread is left behind."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch
from lightning_utilities.core import rank_zero

MAX_SECONDS = 10.0
"""A third of the time that SLURM and Kubernetes allow by default between SIGTERM and SIGKILL. Uploads follow."""


class Deadline:
    """The end of the time for findings, which slow work asks for between its steps.

    Attributes:
        was_missed: Whether some work was left undone.
    """

    def __init__(self) -> None:
        self.was_missed = False
        self._end = time.monotonic() + MAX_SECONDS

    def allows_more(self) -> bool:
        """Return whether another step may begin."""
        self.was_missed = time.monotonic() >= self._end
        return not self.was_missed

    def wait_for(self, device: torch.device) -> bool:
        """Return whether a device finishes its queue in time. Reading from one that waits for a dead rank blocks."""
        with suppress(Exception):  # it has no events, or has failed and raises instead of blocking
            event = torch.get_device_module(device).Event()
            event.record()
            while not event.query():
                if not self.allows_more():
                    return False
                time.sleep(0.01)
        return True

    def describe(self) -> str:
        """Say that it was missed."""
        return f"lightning-sgd: the findings are incomplete, because they took more than {MAX_SECONDS:g} s."


@contextmanager
def sigterm_postponed() -> Iterator[None]:
    """Call the handler of SIGTERM after the block. That of Lightning communicates, and raises if a rank is gone."""
    handler = signal.getsignal(signal.SIGTERM)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return
    received = []
    signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        if received:
            with suppress(Exception):
                handler(signal.SIGTERM, None)


def print_on_any_rank(text: str) -> None:
    """Print where ``rank_zero_info`` does."""
    rank_zero.log.info(text)
