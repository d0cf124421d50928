"""The radius of the adversary over the course of a run."""

from __future__ import annotations

import math
from collections.abc import Callable

from lightning.pytorch import Trainer

from lightning_sgd._inputs.validation import expect, is_finite_at_least, warn_no_effect
from lightning_sgd._run.length import num_stepping_batches, run_progress

WARMUP = 0.1


class EpsSchedule:
    """Computes a factor on ε.

    Args:
        warmup: Fraction of the run over which the factor rises evenly from 0 to 1.
        function: Computes it from the fraction of the run that is done, instead.
    """

    def __init__(self, warmup: float, function: Callable[[float], float] | None) -> None:
        expect(0 <= warmup <= 1, "warmup", "in [0, 1]", warmup, "It is a fraction of the run.")
        if function is not None and warmup != WARMUP:
            warn_no_effect("`warmup` has no effect when `eps_schedule` is set.")
        self.warmup = warmup
        self.function = function
        self.num_steps = math.inf

    def begin(self, trainer: Trainer) -> None:
        """Determine the length of the run."""
        self.num_steps = num_stepping_batches(trainer) or math.inf
        # Its argument would stay 0, and so, for most functions, would the radius.
        expect(
            self.function is None or self._is_finite,
            "eps_schedule",
            "unset when the length of training is unknown",
            self.function,
            "Set `max_steps` on the Trainer.",
        )

    def factor(self, trainer: Trainer) -> float:
        """Return the factor for the next batch."""
        progress = run_progress(trainer)
        if self.function is not None:
            factor = self.function(progress)
            remedy = "It multiplies ε."
            fits = is_finite_at_least(factor, 0)
            expect(fits, "eps_schedule", "a function with values ≥ 0", factor, remedy)
            return factor
        return progress / self.warmup if progress < self.warmup and self._is_finite else 1.0

    def __str__(self) -> str:
        if self.function is not None:
            return ", by a schedule"
        if not self.warmup:
            return ""
        if not self._is_finite:
            return ", without warm-up because the length of the run is unknown"
        return f", after a linear warm-up over {self.warmup:.0%} of the run"

    @property
    def _is_finite(self) -> bool:
        return math.isfinite(self.num_steps)
