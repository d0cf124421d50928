r"""Proximal operators: the point that balances a penalty r against the distance from x.

.. math:: \mathrm{prox}_{t r}(x) = \mathrm{arg}\min_p\ \tfrac12\|p - x\|^2 + t\,r(p)

With a step of gradient descent before it, a proximal operator minimises a loss plus a penalty that has no gradient at
zero. The functions without ``prox_`` in their names check nothing, for steps of optimizers.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, is_finite_at_least


@check_arguments
def prox_l1(x: Tensor, threshold: float) -> Tensor:
    r"""Apply element-wise soft thresholding, the proximal operator of t‖x‖₁.

    Args:
        x: Tensor of any shape.
        threshold: Regularization strength times the learning rate [t].

    Raises:
        ValueError: If ``threshold`` is negative or not finite.

    Example:
        >>> prox_l1(torch.tensor([3.0, -0.5, -2.0]), 1.0)
        tensor([ 2.,  0., -1.])
    """
    _check_threshold(threshold)
    return soft_threshold(x, threshold)


@check_arguments
def prox_box(x: Tensor, low: float | None, high: float | None) -> Tensor:
    """Clamp every element to an interval, the proximal operator of a box constraint.

    Args:
        x: Tensor of any shape.
        low: Lower bound, or ``None`` if unbounded below.
        high: Upper bound, or ``None`` if unbounded above.

    Raises:
        ValueError: If both bounds are ``None``, or ``low`` exceeds ``high``.

    Example:
        >>> prox_box(torch.tensor([3.0, -0.5, -2.0]), -1.0, 1.0)
        tensor([ 1.0000, -0.5000, -1.0000])
    """
    expect(low is not None or high is not None, "low", "a number", low, "Set at least one bound.")
    in_order = low is None or high is None or low <= high
    expect(in_order, "low", f"at most `high`, {high}", low, "Swap the bounds.")
    return torch.clamp(x, low, high)


@check_arguments
def prox_group(x: Tensor, threshold: float) -> Tensor:
    r"""Apply row-wise soft thresholding, the proximal operator of the group lasso penalty t Σ‖row‖₂.

    Args:
        x: Input tensor. Each slice along the first dimension is a group: one output unit of a layer, or one element of
            a vector.
        threshold: Regularization strength times the learning rate [t].

    Raises:
        ValueError: If ``threshold`` is negative or not finite.

    Example:
        >>> prox_group(torch.tensor([[3.0, 4.0], [0.3, 0.4]]), 1.0)
        tensor([[2.4000, 3.2000],
                [0.0000, 0.0000]])
    """
    _check_threshold(threshold)
    return shorten_rows(x, threshold)


def _check_threshold(threshold: float) -> None:
    fits = is_finite_at_least(threshold, 0)
    expect(fits, "threshold", "a number ≥ 0", threshold, "Use strength times learning rate.")


def soft_threshold(x: Tensor, threshold: float | Tensor) -> Tensor:
    """Compute :func:`prox_l1`."""
    # Subtracting what lies within the threshold leaves exact zeros.
    return x - torch.clamp(x, -threshold, threshold)  # type: ignore[arg-type]  # both are taken


def shorten_rows(x: Tensor, threshold: float | Tensor) -> Tensor:
    """Compute :func:`prox_group`."""
    norms = row_norms(x)
    # A row of zeros is not longer than a threshold of zero, so nothing is divided by zero.
    return x * torch.where(norms > threshold, 1 - threshold / norms, 0.0)


def row_norms(x: Tensor) -> Tensor:
    """Return the norm of each row, of a shape that fits to the rows."""
    if x.ndim < 2:
        return x.abs()
    dims = tuple(range(1, x.ndim))
    norms: Tensor = torch.linalg.vector_norm(x, dim=dims, keepdim=True)
    return norms
