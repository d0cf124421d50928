"""Find the ranks that others wait for, from the time that each of them works."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median_low

LATE_SHARE = 0.1
"""Fraction of the time by which the work of a straggler exceeds that of most ranks."""
LATE_SECONDS = 0.1
"""And so many seconds: less is what the scheduler of any system takes now and then."""


def usual_work(work: Sequence[float]) -> float:
    """Return what most ranks need, the lower median: of two ranks the faster one.

    Example:
        >>> usual_work([5.0, 2.0]), usual_work([2.0, 3.0, 9.0])
        (2.0, 3.0)
    """
    return median_low(work)


def late_ranks(work: Sequence[float], seconds: float) -> list[int]:
    """Find the ranks that the others wait for; none where a time is not known.

    Args:
        work: By rank, the seconds in which it did not wait.
        seconds: The time in which all of that happened; waits included.

    Example:
        >>> late_ranks([2.0, 3.1, 2.1], seconds=4.0)
        [1]
        >>> late_ranks([2.0, 2.2, 2.1], seconds=4.0), late_ranks([0.02, 0.1], seconds=0.2)
        ([], [])
    """
    if any(map(math.isnan, work)):
        return []
    latest = usual_work(work) + max(LATE_SHARE * seconds, LATE_SECONDS)
    return [rank for rank, own in enumerate(work) if own > latest]
