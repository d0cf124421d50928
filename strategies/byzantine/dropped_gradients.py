"""Tell the user when gradients are dropped, or no step can be taken."""

from __future__ import annotations

from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd.functional.precision import MIN_LOSS_SCALE
from lightning_sgd.strategies.byzantine.fault_log import FaultLog
from lightning_sgd.strategies.byzantine.sharded_rule import NoResult, StepReport

MIN_IDLE = 10
"""Fewest steps without a result in succession, after which the run ends; a batch may have no loss."""


class DroppedGradients:
    """Warns once of each finding, and ends a run that makes no progress."""

    def __init__(self, faults: FaultLog) -> None:
        self._faults = faults
        self._num_idle = 0
        self._warned: set[str | int] = set()

    def name_suspects(self, *, was_dropped: bool = True) -> None:
        """Warn of the workers that have too many faults, and of a huge gradient that the rule does not expect."""
        if not (was_dropped or self._faults.num_byzantine):
            consequence = "With num_byzantine=0 it is not dropped. One bad batch can cause it."
            self._warn_once("kept", f"{self._faults.latest()[0].strip()} {consequence}")
        for unit in self._faults.suspects():
            self._warn_once(unit, self._faults.accusation(unit).strip())

    def note_skip(self, step: int, scale: float) -> None:
        """Warn if a GradScaler skips a step at a scale at which nothing overflows."""
        if scale < MIN_LOSS_SCALE:
            message = (
                f"Step {step} was skipped at a loss scale of {scale:.0e}, which is no overflow."
            )
            self._warn_once("scale", f"{message} Check the losses for NaN.")

    def note_no_result(self, why: NoResult, step: int, steps_per_epoch: float) -> None:
        """Warn of a step without a result; raise if too many workers are faulty, or after an epoch of such steps."""
        if why.faulty:
            raise ValueError(
                f"Expected at most {self._faults.num_byzantine} non-finite gradients, but after step {step} "
                f"{why.reason}.{''.join(self._faults.latest()[:3])} Lower the learning rate or raise "
                "`num_byzantine`. If a rank may be malicious, set exchange='gathered'."
            )
        self._warn_once("idle", f"No step was taken after step {step}: {why.reason}.")
        self._num_idle += 1
        if self._num_idle >= max(MIN_IDLE, steps_per_epoch):
            raise RuntimeError(
                f"No step was taken {self._num_idle} times in succession, up to step {step}: {why.reason}. Check "
                "the losses of these workers, or restart without them."
            )

    def note_lone_fault(self, step: int) -> None:
        """Warn that the only worker's gradient was dropped; raise if that happens in step after step."""
        self._warn_once(
            "lone",
            f"The gradient of step {step} is not finite, so the step is skipped; one bad batch can cause it. Later "
            "ones are skipped without a warning.",
        )
        self._num_idle += 1
        if self._num_idle >= MIN_IDLE:
            raise RuntimeError(
                f"The gradient was not finite {self._num_idle} times in succession, up to step {step}. Check the "
                "data and the weights, or lower the learning rate."
            )

    def note_step(self) -> None:
        """Record that the run makes progress."""
        self._num_idle = 0

    def note_result(self, report: StepReport) -> None:
        """Warn if more gradients were dropped than the rule tolerates."""
        self.note_step()
        if len(report.dropped) > self._faults.num_byzantine and not self._faults.evidence.incurable:
            first = self._faults.names(report.dropped, report.num_workers)[0]
            self._warn_once(
                "dropped",
                f"The gradients of workers {list(report.dropped)} are not finite and were dropped. That is more "
                f"than num_byzantine={self._faults.num_byzantine}, so the rule's guarantee no longer holds. "
                f"This is step {report.step}, on {first}; one bad batch can cause it. "
                "A value that is too large for the rule counts as not finite.",
            )

    def _warn_once(self, key: str | int, message: str) -> None:
        if key not in self._warned:
            self._warned.add(key)
            rank_zero_warn(message)
