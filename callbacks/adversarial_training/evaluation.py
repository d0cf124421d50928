"""Accuracy and loss on worst-case inputs over a validation or a test, and the robust curve of its first batch."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._tensors.batches import value_at
from lightning_sgd._tensors.distributed import reduce_sum
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd.callbacks.adversarial_training.adversarial_step import AdversarialStep
from lightning_sgd.functional.adversarial.lp_attack import LpAttack
from lightning_sgd.functional.adversarial.robustness import (
    SHARES,
    RobustCurve,
    curve_sums,
    robust_sums,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STEM = "robust_curve"
NUM_SUMS = 3
NUM_CURVE_SUMS = 4 + 2 * len(SHARES)


class RobustEvaluation:
    """Attacks the batches of an evaluation."""

    def __init__(self, step: AdversarialStep, attack: LpAttack, device: torch.device) -> None:
        self.step = step
        self.attack = attack
        self.sums = torch.zeros(NUM_SUMS, device=device)
        self.first: tuple[ModelCall, Tensor, Tensor] | None = None

    def add(self, batch: Any) -> None:
        """Attack a batch, and keep the first one for the curve."""
        places, model = self.step.read(batch)
        inputs = value_at(batch, places.inputs)
        targets = self.step.targets(batch, places, self.attack)
        self.sums = self.sums + robust_sums(self.attack, model, inputs, targets)
        if self.first is None:
            self.first = model, inputs, targets

    def result(self, trainer: Trainer) -> dict[str, float]:
        """Return loss and, if targets are classes, accuracy over all ranks; a collective."""
        num, loss, num_right = reduce_sum(self.sums.clone(), trainer.world_size).tolist()
        if not num:
            return {}
        found = {"loss": loss / num}
        return found if math.isnan(num_right) else {**found, "accuracy": num_right / num}

    def curve(self, trainer: Trainer) -> RobustCurve | None:
        """Attack the first batch of every rank at several radii; a collective."""
        sums = torch.zeros(NUM_CURVE_SUMS, device=self.sums.device)
        if self.first is not None:
            sums = curve_sums(self.attack, *self.first)
        total = reduce_sum(sums, trainer.world_size)
        return RobustCurve.from_sums(self.attack, total) if float(total[0]) else None


def draw_curve(curve: RobustCurve, eps: float) -> Figure:
    """Plot loss and accuracy against the radius of the attack, with a line at that of the training."""
    from matplotlib.figure import Figure

    panels = {"robust accuracy": curve.accuracy, "robust loss": curve.loss}
    panels = {name: values for name, values in panels.items() if not math.isnan(values[0])}
    figure = Figure(figsize=(3.5 * len(panels), 2.8), layout="constrained")
    for axes, (title, values) in zip(
        figure.subplots(1, len(panels), squeeze=False)[0], panels.items(), strict=True
    ):
        axes.plot(curve.eps, values, marker=".")
        axes.axvline(eps, color="grey", linestyle=":")
        axes.set_title(title, loc="left", fontsize="medium")
        axes.set_xlabel("ε")
        axes.set_ylim(bottom=0)
    return figure
