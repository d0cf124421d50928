"""Tell the user when gradients are dropped, or no step can be taken."""

from __future__ import annotations

from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd.strategies.byzantine.sharded_rule import NoResult, StepReport

MIN_IDLE = 10
"""Fewest steps without a result in succession, after which the run ends; a batch may have no loss."""


class DroppedGradients:
    """Warns once per run, and ends a run that makes no progress."""

    def __init__(self, num_byzantine: int) -> None:
        self._num_byzantine, self._num_idle, self._has_warned = num_byzantine, 0, False

    def note_no_result(self, why: NoResult, step: int, steps_per_epoch: float) -> None:
        """Warn of a step without a result; raise if too many workers are faulty, or after an epoch of such steps."""
        if why.faulty:
            raise ValueError(
                f"Expected at most {self._num_byzantine} non-finite gradients, but after step {step} "
                f"{why.reason}. Lower the learning rate or raise `num_byzantine`. If a rank may be malicious, set "
                "exchange='gathered'."
            )
        self._warn_once(f"No step was taken after step {step}: {why.reason}.")
        self._num_idle += 1
        if self._num_idle >= max(MIN_IDLE, steps_per_epoch):
            raise RuntimeError(
                f"No step was taken {self._num_idle} times in succession, up to step {step}: {why.reason}. Check "
                "the losses of these workers, or restart without them."
            )

    def note_result(self, report: StepReport) -> None:
        """Warn if more gradients were dropped than the rule tolerates."""
        self._num_idle = 0
        if len(report.dropped) > self._num_byzantine:
            self._warn_once(
                f"The gradients of workers {list(report.dropped)} are not finite and were dropped. That is more "
                f"than num_byzantine={self._num_byzantine}, so the rule's guarantee no longer holds."
            )

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            rank_zero_warn(message)
            self._has_warned = True
