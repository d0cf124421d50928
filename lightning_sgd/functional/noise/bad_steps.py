"""Decide which steps to skip, and when skipping would hide a divergence.

Child (2021) skips a step whose gradient norm exceeds a fixed threshold. One that followed the recent norms would
skip every batch of a rare class, whose gradient stays large until it is learned.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from lightning_sgd.functional.noise.spikes import SEVERE, WINDOW, spike_ratio, with_norm

MAX_BAD_STEPS = 3 * WINDOW // 4
"""So many bad steps among the last ``WINDOW`` are a divergence."""


@dataclass
class StepHistory:
    """The recent steps of one optimizer.

    Attributes:
        recent: Base-2 logarithms of the norms of the last steps that were taken.
        were_bad: For each of the last steps, whether it was bad.

    Example:
        >>> history = StepHistory()
        >>> [history.judge(norm, max_norm=100.0) for norm in [2.0, 64.0, 128.0, math.nan]]
        [False, False, True, True]
        >>> [history.find_spike(norm) for norm in [2.0] * 20 + [8.0, 64.0]][-3:]
        [None, None, 32.0]
    """

    recent: list[float] = field(default_factory=list)
    were_bad: list[bool] = field(default_factory=list)

    def judge(self, norm: float, max_norm: float | None) -> bool:
        """Take the norm of a step, and return whether the step is bad."""
        is_bad = not math.isfinite(norm) or norm > (max_norm or math.inf)
        self.were_bad = [*self.were_bad[1 - WINDOW :], is_bad]
        return is_bad

    def find_spike(self, norm: float) -> float | None:
        """Take the norm of a step that is not bad, and return its ratio to the median if it is a severe spike."""
        if norm == 0:
            return None
        ratio = spike_ratio(self.recent, norm, min_ratio=SEVERE)
        self.recent = with_norm(self.recent, norm)
        return ratio

    @property
    def has_diverged(self) -> bool:
        """Whether most of the last steps were bad."""
        return sum(self.were_bad) >= MAX_BAD_STEPS
