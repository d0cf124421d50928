"""How a model does on the worst inputs that an attack finds: sums over samples, which batches and ranks only add to."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.functional.adversarial.criterion import Criterion, model_outputs
from lightning_sgd.functional.adversarial.frozen import frozen, module_of
from lightning_sgd.functional.adversarial.lp_attack import LpAttack, criterion_of
from lightning_sgd.functional.classification import warn_if_probabilities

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
    """Attack a batch, and return the number of targets, the sum of their losses, and how many are predicted correctly.

    Each token or pixel with a label is one target, as in torchmetrics.

    Args:
        attack: The adversary.
        model: Maps inputs to outputs.
        inputs: Of shape (n, ...).
        targets: Classes of shape (n,) or (n, ...), or other targets of the loss; then the last number is NaN.

    Returns:
        Three numbers.
    """
    return _evaluate(attack, model, attack(model, inputs, targets), targets)[0]


@torch.no_grad()
def _evaluate(
    attack: LpAttack, model: Callable[[Tensor], Tensor], inputs: Tensor, targets: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the three sums for these inputs, and which samples have a target."""
    with frozen(module_of(model), device=inputs.device):
        outputs = model_outputs(model(inputs))
    criterion = criterion_of(attack, outputs, targets)
    counts = criterion.counts(outputs)
    loss = (criterion.losses(outputs) * counts).where(counts > 0, 0).sum()
    sums = counts.sum(), loss, _num_correct(criterion, outputs)
    # In float32, because MPS has no float64.
    return torch.stack([each.float() for each in sums]), counts > 0


def _num_correct(criterion: Criterion, outputs: Tensor) -> Tensor:
    labels = criterion.labels
    targets = criterion.targets
    if labels is None:
        if not targets.is_floating_point() and outputs.ndim == targets.ndim + 1:
            warn_at_user_line(
                "Robust accuracy is undefined: the integer targets are not class indices of the outputs. Set "
                "`ignore_index` on the attack if some positions are unlabeled."
            )
        return outputs.new_tensor(math.nan)
    if labels.class_dim is None and criterion.loss_fn is None:
        warn_if_probabilities(outputs, "set `loss_fn` to torch.nn.functional.binary_cross_entropy")
    return labels.num_correct(criterion.logits(outputs))


@dataclass(frozen=True)
class RobustCurve:
    """Loss and accuracy against attacks of several radii, with what tells honest robustness from masked gradients.

    Attributes:
        eps: The radii.
        loss: Mean loss at each.
        accuracy: Fraction of labels that are predicted correctly at each; NaN without classes.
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
        num, one_step, vanished, *others, num_samples = sums.tolist()
        half = len(SHARES)
        return cls(
            tuple(attack.eps * share for share in SHARES),
            tuple(loss / num for loss in others[:half]),
            tuple(count / num for count in others[half:]),
            one_step / num,
            vanished / num_samples,
            round(num_samples),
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
    after_one_step, has_target = _evaluate(attack, model, perturbed, targets)
    is_still = (perturbed == inputs).flatten(1).all(1) & has_target
    vanished = is_still.sum()[None]
    num_samples = has_target.sum()[None]
    return torch.cat([after_one_step[:2], vanished, sums[:, 1], sums[:, 2], num_samples])
