"""How a model does on the worst inputs that an attack finds: sums over samples, which batches and ranks only add to."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

import torch
from torch import Tensor

from lightning_sgd.functional.adversarial.frozen import frozen, module_of
from lightning_sgd.functional.adversarial.lp_attack import LpAttack

SHARES = (0.0, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0)
"""Radii of a robust curve, in units of the ε of the attack."""
FULL = SHARES.index(1.0)

TOLERANCE = 0.05
"""Relative difference of two losses that the randomness of an attack may make."""
SLACK = 0.01
"""Absolute difference that says nothing, where losses are small."""
MAX_VANISHED = 0.1
"""Tolerated fraction of samples with a zero gradient."""


def robust_sums(
    attack: LpAttack, model: Callable[[Tensor], Tensor], inputs: Tensor, targets: Tensor
) -> Tensor:
    """Attack a batch, and return the number of samples, the sum of their losses, and how many are classified correctly.

    Args:
        attack: The adversary.
        model: Maps inputs to outputs.
        inputs: Of shape (n, ...).
        targets: Classes of shape (n,) or (n, ...), or other targets of the loss; then the last number is NaN.

    Returns:
        Three numbers.
    """
    perturbed = attack(model, inputs, targets)
    with frozen(module_of(model)), torch.no_grad():
        outputs = model(perturbed)
        losses = attack.losses(lambda _: outputs, perturbed, targets)
    # In float32, which MPS has too: counts are exact up to 16 million samples.
    num = losses.new_tensor(len(inputs)).float()
    return torch.stack([num, losses.sum().float(), _num_right(outputs, targets)])


def _num_right(outputs: Tensor, targets: Tensor) -> Tensor:
    """Count the samples of which every position has its class."""
    is_class = not targets.is_floating_point() and outputs.ndim == targets.ndim + 1
    if not is_class:
        return torch.full((), math.nan, device=outputs.device)
    # The largest of numbers that are none is the first.
    is_right = (outputs.argmax(1) == targets) & ~outputs.isnan().any(1)
    return is_right.reshape(len(targets), -1).all(1).float().sum()


@dataclass(frozen=True)
class RobustCurve:
    """Loss and accuracy against attacks of several radii, with what tells honest robustness from masked gradients.

    Attributes:
        eps: The radii.
        loss: Mean loss at each.
        accuracy: Fraction of samples that are classified correctly at each; NaN without classes.
        one_step_loss: Mean loss after a single step from the inputs, at the radius of the attack.
        vanished: Fraction of the samples whose loss has no gradient at all.
        num_samples: Samples that were attacked.
    """

    eps: tuple[float, ...]
    loss: tuple[float, ...]
    accuracy: tuple[float, ...]
    one_step_loss: float
    vanished: float
    num_samples: int

    @classmethod
    def from_sums(cls, attack: LpAttack, sums: Tensor) -> RobustCurve:
        """Make a curve of :func:`curve_sums`, added up over batches and ranks."""
        num, one_step, vanished, *others = sums.tolist()
        half = len(SHARES)
        return cls(
            tuple(attack.eps * share for share in SHARES),
            tuple(loss / num for loss in others[:half]),
            tuple(count / num for count in others[half:]),
            one_step / num,
            vanished / num,
            round(num),
        )

    def signs_of_masking(self) -> list[str]:
        """Say what speaks for masked gradients: the attack fails, and the model is not robust."""
        return list(self._signs())

    def _signs(self) -> Iterator[str]:
        # A model that has become NaN has no gradients either, and hides nothing.
        if self.eps[-1] == 0 or not all(map(math.isfinite, self.loss)):
            return
        if _exceeds(self.one_step_loss, self.loss[FULL]):
            yield (
                f"one step finds a larger loss than the full attack "
                f"({self.one_step_loss:.3g} vs. {self.loss[FULL]:.3g})"
            )
        if any(_exceeds(loss, later) for loss, later in pairwise(self.loss)):
            yield "the loss decreases as ε grows"
        elif self.loss[-1] <= self.loss[0]:
            yield "the loss does not grow with ε"
        if self.vanished > MAX_VANISHED:
            yield f"{self.vanished:.0%} of the samples have no gradient"


def _exceeds(loss: float, other: float) -> bool:
    """Compare two losses, by more than the randomness of an attack explains."""
    return loss > (1 + TOLERANCE) * other + SLACK


def curve_sums(
    attack: LpAttack, model: Callable[[Tensor], Tensor], inputs: Tensor, targets: Tensor
) -> Tensor:
    """Compute what :class:`RobustCurve` is made of, for one batch.

    Cost: as many attacks as there are ``SHARES``, and two steps.

    Args:
        attack: The adversary.
        model: Maps inputs to outputs.
        inputs: Of shape (n, ...).
        targets: As for :func:`robust_sums`.
    """
    sums = torch.stack(
        [robust_sums(attack.scaled(share), model, inputs, targets) for share in SHARES]
    )
    one_step = replace(attack, steps=1, step_size=None, restarts=1, random_start=False)
    perturbed = one_step(model, inputs, targets, keep_best=False)
    with frozen(module_of(model)), torch.no_grad():
        loss = attack.losses(model, perturbed, targets).sum().float()
    is_still = (perturbed == inputs).flatten(1).all(1).float().sum()
    return torch.cat([sums[0, :1], torch.stack([loss, is_still]), sums[:, 1], sums[:, 2]])
