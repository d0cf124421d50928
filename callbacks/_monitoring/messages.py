"""Tell the user what measurements cost, and how far a slow one has come."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple, TypeVar

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_info
from rich.filesize import decimal

from lightning_sgd._run.finding import Finding
from lightning_sgd.callbacks._monitoring.schedule import Schedule

T = TypeVar("T")

NOTICEABLE_SECONDS = 2.0
"""A measurement that takes this long is announced before it runs."""
NOTICEABLE_BYTES = 100e6
"""So is one that takes this much memory."""
PROGRESS_SECONDS = 10.0
"""Time between two progress lines."""
MAX_SHOWN = 3
"""Values that the default finding names in its summary."""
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


def internal_error(cause: str) -> Finding:
    """Return the finding of a monitor that has stopped."""
    return Finding(
        severity="info",
        code="internal_error",
        summary="stopped after an internal error; see the warning.",
        details=f"The error was {cause}.",
    )


def last_values_finding(values: Mapping[str, float]) -> Finding:
    """Return the finding of a monitor that does not judge its measurements.

    Example:
        >>> last_values_finding({"a": 1.0, "b": 2.5, "c": 3.0, "d": 4.0}).summary
        'the last values were a = 1, b = 2.5, c = 3 and 1 more.'
    """
    if not values:
        return not_measured("nothing was measured.")
    shown = ", ".join(f"{key} = {value:.4g}" for key, value in islice(values.items(), MAX_SHOWN))
    if len(values) > MAX_SHOWN:
        shown += f" and {len(values) - MAX_SHOWN:,} more"
    subject = "the last values were" if len(values) > 1 else "the last value was"
    return Finding(severity="info", code="result", summary=f"{subject} {shown}.", values=values)


def describe_interval(trainer: Trainer, schedule: Schedule) -> str:
    """Return how often a monitor measures."""
    if schedule.is_short(trainer):
        return "every quarter of the run"
    every = schedule.budget.every
    return f"every {schedule.unit}" if every == 1 else f"every {every} {schedule.unit}s"


def describe_overhead(schedule: Schedule, hook_seconds: float) -> str:
    """Return the sentence of the end message about the time of all measurements, and of following the steps."""
    budget = schedule.budget
    measuring = budget.spent + budget.first_calls + hook_seconds
    # The clock of the schedule runs during the hooks.
    total = schedule.seconds - hook_seconds + measuring
    if total <= 0:
        return ""
    once = ""
    if budget.first_calls > measuring / 2:
        once = f", including {budget.first_calls:.1f} s of compilation and warm-up"
    return f" Measurements took {measuring / total:.1%} of the time{once}."


def with_progress(
    monitor: object, items: Iterable[T], total: int, unit: str = "batches"
) -> Iterator[T]:
    """Yield the items, and print progress on rank 0 if processing them takes seconds.

    Plain lines, because a second progress bar would interfere with Lightning's.
    """
    begin = time.perf_counter()
    name = type(monitor).__name__
    report_after = NOTICEABLE_SECONDS
    for done, item in enumerate(items, start=1):
        yield item
        elapsed = time.perf_counter() - begin
        left = elapsed * (total - done) / done
        if elapsed >= report_after and left >= 1:
            rank_zero_info(f"{name}: measuring, {done}/{total} {unit}, about {left:.0f} s left.")
            report_after = elapsed + PROGRESS_SECONDS
