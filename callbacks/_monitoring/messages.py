"""Tell the user what measurements cost, and how far a slow one has come."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeVar

from lightning.pytorch.utilities import rank_zero_info
from rich.filesize import decimal

from lightning_sgd._run.finding import Finding
from lightning_sgd.callbacks._monitoring.schedule import MeasurementSchedule

T = TypeVar("T")

NOTICEABLE_SECONDS = 2.0
"""A measurement that takes this long is announced before it runs."""
NOTICEABLE_BYTES = 100e6
"""So is one that takes this much memory."""
PROGRESS_SECONDS = 10.0
"""Time between two progress lines."""
UNCOUNTED = "the samples of a batch cannot be counted; set the monitor's `batch_size`"


class Trouble(NamedTuple):
    """Why the gradients of an optimizer step gave no result, and whether that is an obstacle to later ones."""

    step: int
    reason: str
    is_permanent: bool = False


def describe_cost(seconds: float, num_bytes: float) -> str:
    """Format time and memory, leaving out what is unknown (0).

    Example:
        >>> describe_cost(12.3, 4.2e6), describe_cost(0.02, 0)
        ('about 12.3 s and up to 4.2 MB', 'about 20.0 ms')
    """
    duration = f"{seconds:.1f} s" if seconds >= 1 else f"{1e3 * seconds:.1f} ms"
    memory = decimal(round(num_bytes))
    return " and ".join(
        text
        for text, known in ((f"about {duration}", seconds), (f"up to {memory}", num_bytes))
        if known
    )


def describe_rejection(error: Exception) -> str:
    """Return the obstacle that a failed check stands for, which quotes its message."""
    return f"a check failed. {error}".removesuffix(".")


def describe_obstacle(reason: str) -> str:
    """Return the start message of a monitor that cannot measure."""
    return f"nothing can be measured, because {reason}."


def not_measured(summary: str, *, action: str | None = None, details: str = "") -> Finding:
    """Return the finding of a monitor without results."""
    return Finding(
        severity="info", code="not_measured", summary=summary, action=action, details=details
    )


def idle_finding(reason: str, was_warned: bool) -> Finding:
    """Return the finding of a monitor that could not measure. Its summary does not repeat a warning."""
    if was_warned:
        details = f"The monitor was idle, because {reason}."
        return not_measured("nothing was measured; see the warning.", details=details)
    return not_measured(f"nothing was measured, because {reason}.")


def describe_overhead(schedule: MeasurementSchedule, training_seconds: float) -> str:
    """Return the sentence of the end message about the time that all measurements took."""
    measuring = schedule.spent + schedule.first_calls
    total = training_seconds + measuring
    if total <= 0:
        return ""
    once = ""
    if schedule.first_calls > measuring / 2:
        once = f", including {schedule.first_calls:.1f} s of compilation and warm-up"
    return f" Measurements took {measuring / total:.1%} of the time{once}."


def with_progress(items: Iterable[T], total: int, name: str, unit: str) -> Iterator[T]:
    """Yield the items, and print progress on rank 0 if processing them takes seconds.

    Plain lines, because a second progress bar would interfere with Lightning's.
    """
    begin = time.perf_counter()
    report_after = NOTICEABLE_SECONDS
    for done, item in enumerate(items, start=1):
        yield item
        elapsed = time.perf_counter() - begin
        left = elapsed * (total - done) / done
        if elapsed >= report_after and left >= 1:
            rank_zero_info(f"{name}: measuring, {done}/{total} {unit}, about {left:.0f} s left.")
            report_after = elapsed + PROGRESS_SECONDS
