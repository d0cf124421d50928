"""The epoch schedule. It depends only on the settings, so a resumed run can recompute its phase."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

Part: TypeAlias = Literal["learner", "corrective"]


class Phase(NamedTuple):
    """What one epoch trains.

    Attributes:
        stage: Zero-based index of the learner that the stage adds.
        part: The new learner alone, or all of them together.
        is_last: Whether the stage ends with this epoch.
    """

    stage: int
    part: Part
    is_last: bool


@dataclass(frozen=True)
class StagePlan:
    """The epochs of all stages: each trains a new learner, then all learners together.

    Attributes:
        num_corrective_epochs: Epochs for all learners, after it.
        correct_every_n_learners: How many learners are added between two corrective steps; 0 for none at all.
        corrective_start: First stage that may have a corrective step.

    Example:
        >>> plan = StagePlan(num_learners=3)
        >>> plan.num_epochs(), plan.at(0), plan.at(1)
        (5, Phase(stage=0, part='learner', is_last=True), Phase(stage=1, part='learner', is_last=False))
    """

    num_learners: int
    num_learner_epochs: int = 1
    num_corrective_epochs: int = 1
    correct_every_n_learners: int = 1
    corrective_start: int = 1

    def num_corrective(self, stage: int) -> int:
        """Return the epochs of the corrective step of a stage."""
        every = self.correct_every_n_learners
        is_due = every > 0 and stage >= self.corrective_start and (stage + 1) % every == 0
        return self.num_corrective_epochs if is_due else 0

    def num_epochs(self, first_stage: int = 0) -> int:
        """Return the epochs from a stage on."""
        stages = range(first_stage, self.num_learners)
        return sum(self.num_learner_epochs + self.num_corrective(stage) for stage in stages)

    def at(self, epoch: int, first_stage: int = 0) -> Phase | None:
        """Return what an epoch trains, counted from the beginning of a stage, or ``None`` after the last one."""
        for stage in range(first_stage, self.num_learners):
            length = self.num_learner_epochs + self.num_corrective(stage)
            if epoch < length:
                part: Part = "learner" if epoch < self.num_learner_epochs else "corrective"
                return Phase(stage, part, epoch == length - 1)
            epoch -= length
        return None
