"""The queue of the simulated device, and the record of what makes the host wait for it.

Kernels run at once. Only collectives are asynchronous, and what is queued behind them.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass, field

PACKAGE = "lightning_sgd"
NOT_THE_PACKAGE = ("lightning.pytorch.loops", f"{PACKAGE}.models.digits")

synchronizations: list[str] = []
"""The line of the package behind each read, blocking upload and wait for an event."""

violations: list[str] = []
"""Every broken rule, also if the caller caught the exception."""


_side = threading.local()


@contextmanager
def on_stream(_):
    """Let a background thread run beside the queue: it neither waits for the main thread's work, nor finishes it."""
    before = is_on_side_stream()
    _side.is_active = threading.current_thread() is not threading.main_thread()
    try:
        yield
    finally:
        _side.is_active = before


def is_on_side_stream() -> bool:
    return getattr(_side, "is_active", False)


def caller() -> str:
    """Name the innermost line of the package on the stack; empty where Lightning or the model is further in."""
    frame = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.startswith(NOT_THE_PACKAGE):
            break
        if module.startswith(PACKAGE):
            return f"{module.partition('.')[2]}:{frame.f_lineno}"
        frame = frame.f_back
    return ""


def reject(why: str, kind: type[Exception] = RuntimeError) -> None:
    violations.append(f"{why} {caller()}".strip())
    raise kind(why)


@dataclass
class Stream:
    """Operations that the device has not finished.

    Attributes:
        pending: Functions that try to finish an operation, and return whether they could, or the error of a failed one.
        downloads: Non-blocking copies to the CPU, which become visible at the next synchronization.
        seconds: The device's clock, which only collectives and tests advance.
        num_marks: Events that have been recorded.
        num_awaited: How many of them the host knows to have passed.
    """

    pending: deque = field(default_factory=deque)
    downloads: list = field(default_factory=list)
    seconds: float = 0.0
    num_marks: int = 0
    num_awaited: int = 0

    def enqueue(self, action) -> None:
        """Call a function once the device has come this far."""
        self.pending.append(lambda: action() or True)
        self.advance()

    def advance(self, block: bool = False) -> Exception | None:
        """Finish operations, up to one that has failed; without ``block``, only those that are ready."""
        while self.pending and not is_on_side_stream():
            operation = self.pending.popleft()
            if (outcome := operation()) is True:
                continue
            self.pending.appendleft(operation)
            if outcome or not block:
                return outcome or None
            time.sleep(1e-3)
        return None

    def drain(self) -> None:
        """Block the host until the queue is empty."""
        if error := self.advance(block=True):
            reject(f"NCCL's watchdog ends the process: {error}", SystemExit)

    def deliver(self) -> None:
        while self.downloads:
            target, values = self.downloads.pop(0)
            target.copy_(values)

    def synchronize(self) -> None:
        if is_on_side_stream():
            return
        count_synchronization()
        self.drain()
        self.deliver()
        self.num_awaited = self.num_marks


stream = Stream()


def count_synchronization() -> None:
    if line := caller():
        synchronizations.append(line)


class Stream:
    """There is one queue, so whatever FSDP2 runs on its own streams is ordered already."""

    stream_id = device_index = device_type = 0

    def __init__(self, *_, **__):
        pass

    def record_event(self):
        event = Event()
        event.record()
        return event

    def wait_event(self, event):
        pass

    wait_stream = wait_event


class Event:
    """A mark in the queue.

    Polling one counts as a synchronization, unless it only serves for timing, or the host has waited for a later place.
    """

    def __init__(self, enable_timing=False):
        self.seconds, self.is_counted = None, enable_timing
        self.is_timing = enable_timing

    def record(self, *_):
        self.seconds = None
        stream.num_marks += 1
        self.number = stream.num_marks
        stream.enqueue(lambda: setattr(self, "seconds", stream.seconds))

    def query(self):
        if not self.is_counted and self.number > stream.num_awaited:
            self.is_counted = True
            count_synchronization()
        stream.advance()
        if self.seconds is not None:
            stream.deliver()
            if not self.is_timing:
                stream.num_awaited = max(stream.num_awaited, self.number)
        return self.seconds is not None

    def synchronize(self):
        stream.synchronize()

    def elapsed_time(self, end):
        return 1e3 * (end.seconds - self.seconds)
