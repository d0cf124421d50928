"""Decide which steps to skip, and when skipping would hide a divergence.

Child (2021) skips a step whose gradient norm exceeds a fixed threshold. Here the threshold follows the recent norms.
Those of skipped steps are among them, so a new level is accepted once it fills half of the window.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from lightning_sgd.functional.noise.spikes import SEVERE, WINDOW, spike_ratio, with_norm

MAX_BAD_STEPS = 3 * WINDOW // 4
"""So many bad steps among the last ``WINDOW`` are a divergence. A single new level causes at most half a window."""


@dataclass
class StepHistory:
    """The recent steps of one optimizer.

    Attributes:
        recent: Base-2 logarithms of the last finite norms.
        were_bad: For each of the last steps, whether it was bad.

    Example:
        >>> history = StepHistory()
        >>> ratios = [history.judge(norm) for norm in [2.0] * 20 + [8.0, 64.0, math.nan]]
        >>> ratios[-4:], history.has_diverged
        ([None, None, 32.0, inf], False)
    """

    recent: list[float] = field(default_factory=list)
    were_bad: list[bool] = field(default_factory=list)

    def judge(self, norm: float) -> float | None:
        """Take the norm of a step. If it is bad, return its ratio to the recent median, or infinity if not finite."""
        ratio = None
        if not math.isfinite(norm):
            ratio = math.inf
        elif norm > 0:
            ratio = spike_ratio(self.recent, norm, min_ratio=SEVERE)
            self.recent = with_norm(self.recent, norm)
        self.were_bad = [*self.were_bad[1 - WINDOW :], ratio is not None]
        return ratio

    @property
    def has_diverged(self) -> bool:
        """Whether most of the last steps were bad."""
        return sum(self.were_bad) >= MAX_BAD_STEPS
