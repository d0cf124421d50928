"""The total length of a run."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from lightning.fabric.utilities.exceptions import MisconfigurationException

from lightning_sgd._protocols import PlansSteps

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def num_training_steps(trainer: Trainer) -> float:
    """Return the total number of optimizer steps in the run, or infinity if unknown.

    Steps are those of ``trainer.global_step``: where a module with manual optimization steps several optimizers for a
    batch, each of them counts.
    """
    total = num_stepping_batches(trainer) * max(len(trainer.optimizers), 1)
    return min(total, trainer.max_steps) if trainer.max_steps >= 0 else total


def num_stepping_batches(trainer: Trainer) -> float:
    """Return the total number of batches that end with an optimizer step, or infinity if unknown.

    A callback that changes gradient accumulation overrides Lightning's estimate. Call this in ``on_train_start`` or
    later: an earlier call makes Lightning load the training data, and a resumed run would lose its position.
    """
    callbacks = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    planner = next((each for each in callbacks if isinstance(each, PlansSteps)), None)
    try:
        total = (
            float(trainer.estimated_stepping_batches)
            if planner is None
            else planner.num_planned_steps(trainer)
        )
    except MisconfigurationException:  # another callback changes the number of accumulated batches
        return math.inf
    # Lightning returns -1 for a data set of unknown length.
    return total if total >= 0 else math.inf
