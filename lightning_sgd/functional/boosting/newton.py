r"""What a new learner minimises: the second-order expansion of the loss around the scores of the others.

With the derivatives g and h of the loss at the scores F, a step s changes the loss by g·s + ½·h·s², up to the third
order. The paper writes this as the squared distance h·(s − t)² to the Newton target t = −g/h, which is twice the same
plus a constant. The form here needs no division: the target is infinite in float32 from |F| = 100 on.
"""

from __future__ import annotations

from torch import Tensor


def newton_objective(
    steps: Tensor,
    gradients: Tensor,
    hessians: Tensor,
    weights: Tensor | None = None,
    hessian_floor: float = 0.01,
) -> Tensor:
    r"""Compute the second-order expansion of a loss for steps away from the scores at which it was differentiated.

    .. math::
        q(s) = \frac{1}{\sum_i w_i} \sum_i \Bigl( g_i s_i + \tfrac12 \max(h_i, w_i h_{min})\, s_i^2 \Bigr)

    Args:
        steps: Changes of the scores [s = α·o], shape (b, O).
        gradients: First derivatives, already times the weights [g], shape (b, O).
        hessians: Second derivatives, already times the weights [h], shape (b, O).
        weights: Weights of the rows [w], shape (b,); 1 by default.
        hessian_floor: Smallest second derivative of a row of weight 1 [h_min]. Where the loss is nearly linear, nothing
            else bounds the step.

    Returns:
        A scalar.

    Example:
        >>> import torch
        >>> half = torch.tensor([[0.5]])
        >>> newton_objective(steps=half, gradients=-half, hessians=half)
        tensor(-0.1875)
    """
    if weights is None:
        curvatures = hessians.clamp(min=hessian_floor)
        total = float(len(steps))
        return (gradients * steps + curvatures * steps.square() / 2).sum() / total
    floors = hessian_floor * weights.to(hessians.dtype)[:, None]
    rows = gradients * steps + hessians.maximum(floors) * steps.square() / 2
    return rows.sum() / total_weight(weights)


def total_weight(weights: Tensor) -> Tensor:
    """Add up weights, for a division: a batch of rows without weight has the loss 0, not NaN."""
    return weights.sum().clamp(min=1e-30)
