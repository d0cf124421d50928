r"""Weight rescaling: set the norm of weights whose scale does not matter.

Where a normalisation follows a layer, the loss is the same for its weight w as for cw, c > 0, and the gradient at cw is
1/c of that at w. So w and its gradient g are orthogonal, and every step of SGD with the learning rate η makes w longer,

    ‖w‖² ← ‖w‖² + η²‖g‖².

Only the direction of w counts. A step turns it by a multiple of η/‖w‖² with SGD, and of η/‖w‖ with methods such as
Adam, whose steps do not depend on the size of the gradient: this is the effective learning rate. It falls while w
grows. Weight decay stops the growth where both are in balance (:func:`equilibrium_norm`); rescaling sets the norm.

For target norm ν, bias :math:`b`, and running mean :math:`m` and variance :math:`v`, a rescaling is

.. math::

    s = \nu / \Vert w \Vert, \qquad w \leftarrow s\,w, \quad b \leftarrow s\,b, \quad m \leftarrow s\,m, \quad
    v \leftarrow s^2 (v + \epsilon) - \epsilon .

For SGD with learning rate η, decay λ, momentum μ and gradient norm :math:`\hat g` at unit weight norm, the equilibrium
is

.. math::

    \nu = \left(\frac{\eta\,\hat g^2}{2\lambda(1-\mu)}\right)^{1/4},

where each step rotates :math:`w` by :math:`\sqrt{2\eta\lambda/(1+\mu)}` radians. It is estimated once, at the end of
the first interval.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

Granularity: TypeAlias = Literal["layer", "filter"]

GRADIENT_POWERS: Mapping[str, int] = MappingProxyType(
    {"momentum_buffer": 1, "exp_avg": 1, "exp_avg_sq": 2, "max_exp_avg_sq": 2}
)
"""States of torch's SGD and Adam by name, each with the power of the gradient that it is an average of."""


def weight_norms(weights: Sequence[Tensor], granularity: Granularity = "layer") -> Tensor:
    """Compute the norm of each weight, or of each of its filters, in one vector; in single precision at least.

    Args:
        weights: Tensors whose first dimension is that of the filters.
        granularity: ``layer`` for one norm per weight, ``filter`` for one per filter.

    Example:
        >>> weight_norms([torch.tensor([[3.0, 4.0], [0.0, 12.0]])], "layer")
        tensor([13.])
        >>> weight_norms([torch.tensor([[3.0, 4.0], [0.0, 12.0]])], "filter")
        tensor([ 5., 12.])
    """
    is_double = any(weight.dtype == torch.float64 for weight in weights)
    dtype = torch.float64 if is_double else torch.float32
    if granularity == "layer" and weights[0].device.type != "cpu":
        return torch.stack(torch._foreach_norm(list(weights), 2, dtype))
    # By dimensions, not by `flatten`, which would copy weights in the memory format `channels_last`.
    filters = [
        torch.linalg.vector_norm(weight, dim=tuple(range(1, weight.ndim)), dtype=dtype)
        for weight in weights
    ]
    # On a CPU the rounding error of one sum grows with its length: a layer's norm is that of the norms of its filters.
    return (
        torch.cat(filters) if granularity == "filter" else torch.stack([f.norm() for f in filters])
    )


def split_norms(norms: Tensor, weights: Sequence[Tensor], granularity: Granularity) -> list[Tensor]:
    """Cut a vector as :func:`weight_norms` returns it into the parts of the weights: numbers, or one per filter."""
    if granularity == "layer":
        return list(norms.unbind())
    return list(norms.split([len(weight) for weight in weights]))


@torch.no_grad()
def rescale_weights_(
    weights: Sequence[Tensor], targets: float | Tensor, granularity: Granularity = "layer"
) -> list[Tensor]:
    """Set the norm of each weight, or of each of its filters, in place.

    Args:
        weights: Tensors of one device, whose first dimension is that of the filters.
        targets: The norm [ν], one for all or a vector as of :func:`weight_norms`.
        granularity: ``layer`` or ``filter``.

    Returns:
        For each weight the factors [s] by which it was multiplied: a number, or one per filter. Where all is zero the
        factor is 1.

    Example:
        >>> weight = torch.tensor([[3.0, 4.0]])
        >>> rescale_weights_([weight], 1.0)
        [tensor(0.2000)]
        >>> weight
        tensor([[0.6000, 0.8000]])
    """
    norms = weight_norms(weights, granularity)
    factors = torch.where(norms > 0, targets / norms, 1.0)
    scales = split_norms(factors, weights, granularity)
    scale_(weights, scales)
    return scales


@torch.no_grad()
def scale_(tensors: Sequence[Tensor], scales: Sequence[Tensor]) -> None:
    """Multiply tensors, in place, each by a number or by one number for each entry of its first dimension.

    Weights, biases and running means are scaled alike.
    """
    pairs = zip(tensors, scales, strict=True)
    if tensors:
        torch._foreach_mul_(list(tensors), [_along_first(scale, tensor) for tensor, scale in pairs])


@torch.no_grad()
def scale_variances_(
    variances: Sequence[Tensor], scales: Sequence[Tensor], eps: Sequence[float]
) -> None:
    r"""Change running variances, in place, so that a normalisation returns for s·x what it returned for x.

    That is :math:`v \leftarrow s^2 (v + \epsilon) - \epsilon`. With :math:`s^2 v` alone, outputs of evaluation would
    change where ε, which cannot be scaled, is not small beside the variance.

    Args:
        variances: One vector for each normalisation [v].
        scales: For each a number, or one per channel [s].
        eps: The constant of each normalisation [ε].

    Example:
        >>> variance = torch.ones(1)
        >>> scale_variances_([variance], [torch.tensor(0.2)], [0.0])
        >>> variance
        tensor([0.0400])
    """
    if variances:
        own = list(variances)
        torch._foreach_add_(own, list(eps))
        torch._foreach_mul_(own, list(torch._foreach_mul(list(scales), list(scales))))
        torch._foreach_sub_(own, list(eps))
        # A variance below (1/s² − 1)ε has no counterpart: its channel is constant up to ε.
        torch._foreach_clamp_min_(own, 0.0)


@torch.no_grad()
def rescale_state_(state: Mapping[str, Any], scale: Tensor) -> None:
    """Bring the state of an optimizer for one parameter to the size of its new gradients, which are 1/s of the old.

    Args:
        state: State of torch's SGD or Adam.
        scale: What the parameter was multiplied by [s], a number or one per filter.

    Example:
        >>> state = {"exp_avg": torch.ones(1), "exp_avg_sq": torch.ones(1)}
        >>> rescale_state_(state, torch.tensor(0.5))
        >>> state
        {'exp_avg': tensor([2.]), 'exp_avg_sq': tensor([4.])}
    """
    for name, power in GRADIENT_POWERS.items():
        average = state.get(name)
        if average is not None:
            average.div_(_along_first(scale, average) ** power)


@torch.no_grad()
def reset_state_(state: Mapping[str, Any]) -> None:
    """Reset the optimizer state of one parameter."""
    for name in ("step", *GRADIENT_POWERS):
        if state.get(name) is not None:
            state[name].zero_()


def effective_lr(lr: float | Tensor, norms: Tensor, power: int = 2) -> Tensor:
    """Compute the learning rate that a weight of norm 1 would need to turn as fast.

    Args:
        lr: Learning rate [η].
        norms: Norms of the weights [‖w‖].
        power: 2 for SGD, 1 for methods whose steps do not depend on the size of the gradient, such as Adam.

    Example:
        >>> effective_lr(0.1, torch.tensor([1.0, 2.0]))
        tensor([0.1000, 0.0250])
    """
    return lr / norms**power


def equilibrium_norm(
    lr: float, weight_decay: float, unit_gradient_norm: float | Tensor, momentum: float = 0.0
) -> float | Tensor:
    r"""Compute the norm at which SGD with weight decay holds a weight whose scale does not matter.

    .. math:: \nu = \left(\frac{\eta\,\hat g^2}{2\lambda(1-\mu)}\right)^{1/4}

    There, each step turns the weight by :math:`\sqrt{2\eta\lambda/(1+\mu)}` radians.

    Args:
        lr: Learning rate [η].
        weight_decay: L2 penalty, as of ``torch.optim.SGD`` [λ].
        unit_gradient_norm: Norm of the gradient of a mini-batch at a weight of norm 1 [ĝ], which is the product of
            both norms at any other; the root of its mean square.
        momentum: Decay rate of the momentum [μ].

    Example:
        >>> round(equilibrium_norm(0.1, 0.01, 1.0), 4)
        1.4953
    """
    squared: float | Tensor = lr * unit_gradient_norm**2 / (2 * weight_decay * (1 - momentum))
    return squared**0.25


def _along_first(scale: Tensor, tensor: Tensor) -> Tensor:
    """Give factors of filters the dimensions that they need to be multiplied with a tensor."""
    return scale if scale.ndim == 0 else scale.view(-1, *[1] * (tensor.ndim - 1))
