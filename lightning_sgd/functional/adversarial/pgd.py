"""Projected gradient ascent on the losses of the samples: the search for worst-case perturbations.

One step from the inputs themselves is the fast gradient (sign) method, FGSM.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.functional.adversarial.perturbation_sets import PerturbationSet

SampleLosses: TypeAlias = Callable[[Tensor], Tensor]
"""Maps inputs of shape (n, ...) to one loss for each sample, shape (n,)."""


def pgd(
    losses: SampleLosses,
    allowed: PerturbationSet,
    *,
    steps: int,
    step_size: float,
    restarts: int = 1,
    generator: torch.Generator | None = None,
    keep_best: bool = True,
) -> Tensor:
    """Search for each sample a point of its perturbation set where its loss is large.

    Cost: ``restarts * steps`` forward and backward passes. To keep the best point takes ``restarts`` forward passes
    more, and one for the inputs themselves.

    Args:
        losses: What to increase; the loss of a sample must not depend on the others.
        allowed: The perturbation set.
        steps: Steps from each start [K].
        step_size: Length of a step [α].
        restarts: Starts; with several of them the best point is kept.
        generator: Draws the starts from the set; ``None`` starts at the inputs.
        keep_best: Return for each sample the best point that was met, the input included, instead of the last.

    Returns:
        The points, of the shape of the inputs.
    """
    keeps = keep_best or restarts > 1
    best = _Best(allowed.inputs)
    if keeps and generator is not None:
        # Without random starts the first step looks at the inputs anyway.
        best.offer(allowed.inputs, _measured(losses, allowed.inputs))
    points = allowed.inputs
    for _ in range(restarts):
        points = allowed.inputs if generator is None else allowed.random_points(generator)
        for _ in range(steps):
            points = points.detach().requires_grad_()
            found = losses(points)
            gradients = _gradients(found, points)
            points = points.detach()
            if keeps:
                best.offer(points, found.detach())
            points = allowed.step(points, gradients, step_size)
        if keeps:
            best.offer(points, _measured(losses, points))
    return best.points if keeps else points


class _Best:
    """The point with the largest loss so far, for each sample."""

    def __init__(self, points: Tensor) -> None:
        self.points = points
        self.losses: Tensor | None = None

    def offer(self, points: Tensor, losses: Tensor) -> None:
        """Take over the points whose losses are larger; a loss that is not a number never is."""
        if self.losses is None:
            self.losses = losses.nan_to_num(nan=-torch.inf)
            return
        is_better = losses > self.losses
        self.losses = losses.where(is_better, self.losses)
        self.points = points.where(is_better.view(-1, *(1 for _ in points.shape[1:])), self.points)


@torch.no_grad()
def _measured(losses: SampleLosses, points: Tensor) -> Tensor:
    return losses(points)


def _gradients(losses: Tensor, points: Tensor) -> Tensor:
    expect(
        losses.requires_grad,
        "model",
        "differentiable with respect to its inputs",
        Words("losses without a gradient"),
        "Remove `detach`, `argmax`, `no_grad` and similar operations between inputs and loss.",
    )
    # The sum, not the mean: the gradient of a sample must not depend on how many others there are. By `grad`, not by
    # `backward`, which would add to the gradients of parameters and set off the hooks of DDP.
    (gradients,) = torch.autograd.grad(losses.sum(), points)
    return gradients
