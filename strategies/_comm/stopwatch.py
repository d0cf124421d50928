"""Measure intervals by the clock of the device that computes."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import torch


class Event(Protocol):
    """A mark in the queue of a device, such as ``torch.cuda.Event``."""

    def record(self) -> None:
        """Put the mark behind all work that was queued so far."""

    def query(self) -> bool:
        """Return whether the device has reached the mark."""

    def synchronize(self) -> None:
        """Wait until the device has reached the mark."""

    def elapsed_time(self, end_event: Any) -> float:
        """Return the milliseconds from this mark to another one, both of which were reached."""


class CPUEvent:
    """The mark of a device without a queue."""

    def record(self) -> None:
        """Take the time."""
        self.seconds = time.perf_counter()

    def query(self) -> bool:
        """Return true: the CPU is always where it is."""
        return True

    def synchronize(self) -> None:
        """Do nothing."""

    def elapsed_time(self, end_event: CPUEvent) -> float:
        """Return the milliseconds from this mark to another one."""
        return 1e3 * (end_event.seconds - self.seconds)


class Stopwatch:
    """Add up intervals.

    The CPU runs ahead of a GPU: it starts an exchange and goes on, and the GPU waits. So the ends of an interval are
    marks in the queue of the device, which are read when it has passed them.
    """

    def __init__(self, new_event: Callable[[], Event]) -> None:
        self.new_event = new_event
        self._milliseconds = 0.0
        self._begin: Event | None = None
        self._unread: deque[tuple[Event, Event]] = deque()

    @classmethod
    def of(cls, device: torch.device) -> Stopwatch:
        """Make a stopwatch for the device on which this rank computes."""
        on_gpu = device.type == "cuda"
        return cls(partial(torch.cuda.Event, enable_timing=True) if on_gpu else CPUEvent)

    @property
    def is_running(self) -> bool:
        """Whether an interval has begun and not ended."""
        return self._begin is not None

    def start(self) -> None:
        """Begin an interval; one that was not ended is forgotten."""
        self._begin = self.mark()

    def stop(self) -> None:
        """End the interval, if there is one."""
        if self._begin is not None:
            self._unread.append((self._begin, self.mark()))
            self._begin = None
        self.poll()

    def cancel(self) -> None:
        """Forget an interval that has not ended."""
        self._begin = None

    def poll(self) -> float:
        """Return the seconds of the intervals that the device has passed; never waits."""
        while self._unread and self._unread[0][1].query():
            self._read_first()
        return self._milliseconds / 1e3

    def take(self) -> float:
        """Return :meth:`poll`, and subtract it."""
        seconds = self.poll()
        self._milliseconds = 0.0
        return seconds

    def read(self) -> float:
        """Return the seconds of all intervals that have ended; wait for a device that has not come so far."""
        while self._unread:
            self._unread[0][1].synchronize()
            self._read_first()
        return self._milliseconds / 1e3

    def add(self, begin: Event, end: Event) -> None:
        """Add the interval between two results of :meth:`mark`."""
        self._unread.append((begin, end))
        if len(self._unread) >= 64:
            self.poll()

    def mark(self) -> Event:
        """Return the present moment of the device."""
        event = self.new_event()
        event.record()
        return event

    def _read_first(self) -> None:
        begin, end = self._unread.popleft()
        self._milliseconds += begin.elapsed_time(end)
