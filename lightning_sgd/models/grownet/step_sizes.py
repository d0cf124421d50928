"""The learning rate and weight decay of each phase, as parameter groups for any optimizer."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from torch import nn

from lightning_sgd.models.grownet.plan import Phase


@dataclass(frozen=True)
class StepSizes:
    """Learning rate and weight decay, which decrease as learners are added.

    Attributes:
        corrective_lr_scale: Learning rate of the corrective step, as a multiple of ``lr``.
        decay_every_n_learners: Number of learners between decays of ``lr`` and ``weight_decay``.
    """

    lr: float
    corrective_lr_scale: float
    decay_every_n_learners: int
    lr_decay: float
    weight_decay: float

    def groups(self, params: Iterable[nn.Parameter], phase: Phase) -> list[dict[str, Any]]:
        """Make the groups of a phase: weight matrices, and everything else, which has no penalty.

        A penalty would pull boost rates, biases and normalisations away from where they belong.
        """
        decay = self.lr_decay ** (phase.stage // self.decay_every_n_learners)
        lr = self.lr * decay * (self.corrective_lr_scale if phase.part == "corrective" else 1.0)
        trained = [param for param in params if param.requires_grad]
        matrices = [param for param in trained if param.ndim > 1]
        others = [param for param in trained if param.ndim <= 1]
        return [
            {"params": matrices, "lr": lr, "weight_decay": self.weight_decay * decay},
            {"params": others, "lr": lr, "weight_decay": 0.0},
        ]
