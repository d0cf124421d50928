"""Tell gradients that stay zero from those that are zero now and then, as under a hinge loss."""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn

from lightning_sgd._run.finding import Finding
from lightning_sgd._tensors.shards import local_part

MIN_STEPS_AT_END = 16
MIN_STEPS_DURING_RUN = 64
"""Steps for which gradients must have been zero; a warning during the run cannot be taken back."""
MIN_STEPS_OF_WHOLE_RUN = 4
"""Enough at the end, if no gradient was ever nonzero."""
MARGIN = 4
"""A streak must be so many times as long as any that has ended."""


@dataclass
class ZeroStreak:
    """The last steps whose gradients were all zero.

    Attributes:
        since: The first of them; ``None`` if the last gradient was not zero.
        until: The last step that was observed.
        last_nonzero: The last step whose gradient was not zero, if any.
        longest_ended: Steps of the longest earlier streak.

    Example:
        >>> streak = ZeroStreak()
        >>> for step in range(100):
        ...     streak.add(step, is_zero=step >= 70)
        >>> streak.since, streak.is_lasting(is_final=True), streak.is_lasting(is_final=False)
        (70, True, False)
    """

    since: int | None = None
    until: int = 0
    last_nonzero: int | None = None
    longest_ended: int = 0

    @property
    def length(self) -> int:
        """The number of steps, including those in between that were not observed."""
        return 0 if self.since is None else self.until - self.since + 1

    def add(self, step: int, is_zero: bool) -> None:
        """Observe a step."""
        if not is_zero:
            if self.last_nonzero is not None:  # a run may begin with a loss weight of zero
                self.longest_ended = max(self.longest_ended, self.length)
            self.since = None
            self.last_nonzero = step
        elif self.since is None:
            self.since = step
        self.until = step

    def is_lasting(self, *, is_final: bool) -> bool:
        """Return whether the streak is long enough for a warning."""
        needed = MIN_STEPS_DURING_RUN
        if is_final:
            needed = MIN_STEPS_OF_WHOLE_RUN if self.last_nonzero is None else MIN_STEPS_AT_END
        return self.length >= max(needed, MARGIN * self.longest_ended)

    def finding(self, of: str = "", *, spacing: int = 0, **values: object) -> Finding:
        """Return the warning. Observations that are at most ``spacing`` apart leave no step out."""
        assert self.since is not None
        before = -1 if self.last_nonzero is None else self.last_nonzero
        is_exact = self.since == 0 or self.since - before <= spacing
        latest = "" if is_exact else " at the latest"
        return Finding(
            severity="warning",
            code="zero_gradients",
            summary=f"all gradients{of} have been zero since step {self.since}{latest}.",
            action="Unless the loss is zero too, look for a dead ReLU, a saturated output or an empty mask.",
            details="The weights no longer learn from the data.",
            values={"step": self.since, **values},
        )


def has_nonzero_gradient(module: nn.Module) -> bool:
    """Return whether this rank's part of any ``grad`` has a nonzero entry."""
    gradients = (local_part(p.grad) for p in module.parameters() if p.grad is not None)
    return any((each.coalesce().values() if each.is_sparse else each).any() for each in gradients)
