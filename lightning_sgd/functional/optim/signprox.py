r"""SignProx: steps of one length, along the sign of a proximal-gradient step.

For a loss with gradient g and a regulariser r, with learning rate γ,

.. math:: w \leftarrow w - \gamma\,\mathrm{sgn}(w - p), \qquad p = \mathrm{prox}_{\gamma r}(w - \gamma g) .

The difference is not computed as it stands: γg is often smaller than the spacing of floating-point numbers near w, and
its sign would be lost. It is γg + (x − p) with x = w − γg, and what an operator takes from x is known without a
subtraction: for the norm ‖·‖₁ it is x itself, cut at the threshold.

If r is the mean of components, p is the mean of the proximal operators of a few that each step samples. Those operators
are the user's, so their difference is computed as it stands, in float64.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    is_finite_at_least,
    is_number,
    warn_no_effect,
)
from lightning_sgd.functional.optim.kernels import powers_of_two, runs
from lightning_sgd.functional.optim.proximal import row_norms, soft_threshold
from lightning_sgd.functional.precision import widest_dtype

Regularizer: TypeAlias = Literal["l1", "elastic_net", "group", "nonnegative", "box"]
# They return tensors; with that type, jsonargparse would reject functions that have no annotations.
Operators: TypeAlias = Sequence[Callable[[Tensor, float], Any]]

CONSTRAINTS = ("nonnegative", "box")
"""Regularisers that are zero within a set and infinite outside, and so have no strength."""

# Defaults of users' classes; only other values are known to be meant.
STRENGTH = 1e-4
BOUNDS = (-1.0, 1.0)


@dataclass(frozen=True, slots=True)
class Penalty:
    """A regularizer and its settings.

    Attributes:
        regularizer: Its name, or the proximal operators of its components.
        strength: Factor of the norm [λ].
        l2_strength: Factor of half the squared norm in an elastic net [λ₂].
        bounds: Lower and upper end of a box.
    """

    regularizer: Regularizer | Operators = "l1"
    strength: float = 0.0
    l2_strength: float = 0.0
    bounds: tuple[float, float] = (-1.0, 1.0)

    @property
    def is_zero(self) -> bool:
        """Whether there is nothing to regularise."""
        may_constrain = self.regularizer in CONSTRAINTS or self.has_components
        return not (may_constrain or self.strength or self.l2_strength)

    @property
    def box(self) -> tuple[float, float | None]:
        """The ends of the set of a constraint."""
        return self.bounds if self.regularizer == "box" else (0.0, None)

    @property
    def has_components(self) -> bool:
        """Whether the regularizer is a list of proximal operators."""
        return not isinstance(self.regularizer, str)

    def sample(self, num: int, step: int) -> Penalty:
        """Draw components with replacement, by the step alone: ranks and resumed runs then draw the same."""
        if isinstance(self.regularizer, str):
            return self
        generator = random.Random(step)  # noqa: S311  # the draws need not be secret
        return replace(self, regularizer=generator.choices(self.regularizer, k=num))

    def check_num_sampled(self, num: int) -> None:
        """Validate the number of components that a step draws."""
        expect_whole(num, 1, "num_sampled", "It is a number of proximal operators.")
        if num != 1 and not self.has_components:
            warn_no_effect("`num_sampled` has no effect unless `regularizer` is a list.")


def checked_penalty(
    regularizer: Regularizer | Operators,
    strength: float,
    l2_strength: float,
    bounds: Sequence[float],
) -> Penalty:
    """Build a regulariser from a user's settings; warn where one of them does nothing.

    Raises:
        ValueError: If a setting is out of range.
    """
    if isinstance(regularizer, (list, tuple)):
        fits = bool(regularizer) and all(map(callable, regularizer))
        expected = "a name, or a list of functions prox(x, threshold)"
        expect(fits, "regularizer", expected, regularizer, "Try [prox_l1, prox_group].")
    else:
        remedy = "Or pass a list of proximal operators."
        expect_one_of(regularizer, Regularizer, "regularizer", remedy)
    for key, value in (("strength", strength), ("l2_strength", l2_strength)):
        fits = is_finite_at_least(value, 0)
        expect(fits, key, "a number ≥ 0", value, "Use 0 for none.")
    fits = isinstance(bounds, (list, tuple)) and len(bounds) == 2 and all(map(is_number, bounds))
    fits = fits and bounds[0] < bounds[1]
    expect(fits, "bounds", "two numbers in ascending order", bounds, "Try (-1.0, 1.0).")
    if regularizer in CONSTRAINTS and strength != STRENGTH:
        warn_no_effect(f"`strength` has no effect with regularizer='{regularizer}', a constraint.")
    if regularizer != "elastic_net" and l2_strength:
        warn_no_effect("`l2_strength` has no effect without regularizer='elastic_net'.")
    if regularizer != "box" and tuple(bounds) != BOUNDS:
        warn_no_effect("`bounds` has no effect without regularizer='box'.")
    return Penalty(regularizer, strength, l2_strength, (bounds[0], bounds[1]))


def signprox_direction(param: Tensor, grad: Tensor, lr: float | Tensor, penalty: Penalty) -> Tensor:
    r"""Compute :math:`\mathrm{sgn}(w - \mathrm{prox}_{\gamma r}(w - \gamma g))`; NaN for gradients that are not finite.

    Args:
        param: Parameter [w].
        grad: Gradient [g], of the same shape.
        lr: Learning rate [γ].
        penalty: The regulariser [r].

    Returns:
        Tensor of −1, 0 and 1. Zero everywhere means that w is stationary.

    Example:
        >>> w, g = torch.tensor([1.0, 0.0, 0.0]), torch.tensor([0.1, 0.1, 0.3])
        >>> signprox_direction(w, g, 0.01, Penalty("l1", 0.2))
        tensor([1., 0., 1.])
    """
    difference = grad if penalty.is_zero else _difference(param, grad, lr, penalty)
    # torch's sign of NaN is 0, which would hide a broken gradient. Zero times what is not finite is NaN.
    return difference.sign().add_(difference, alpha=0)


def _difference(param: Tensor, grad: Tensor, lr: float | Tensor, penalty: Penalty) -> Tensor:
    """Return a tensor with the signs of w − p."""
    if not isinstance(penalty.regularizer, str):
        return _summed_differences(param, grad, float(lr), penalty.strength, penalty.regularizer)
    step = grad * lr
    ahead = param - step
    if penalty.regularizer in CONSTRAINTS:
        point = torch.clamp(ahead, *penalty.box)
        return torch.where(point == ahead, grad, param - point)
    threshold = lr * penalty.strength
    if penalty.regularizer == "group":
        norms = row_norms(ahead)
        # A row of zeros at a threshold of zero, as at lr = 0: nothing is divided by zero.
        return step.add_(ahead.mul_(torch.where(norms <= threshold, 1.0, threshold / norms)))
    if penalty.regularizer == "elastic_net":
        shrinkage = lr * penalty.l2_strength
        step.add_(soft_threshold(ahead, threshold) * (shrinkage / (1 + shrinkage)))
    return step.add_(ahead.clamp_(-threshold, threshold))  # type: ignore[arg-type]  # both are taken


def _summed_differences(
    param: Tensor, grad: Tensor, lr: float, strength: float, operators: Operators
) -> Tensor:
    # In float32, neither γg nor γλ would survive next to a weight of 1.
    weights = param.to(widest_dtype(param.device))
    total = (grad * 0).to(weights)  # NaN where a projection would hide an infinite gradient
    for prox in operators:
        point = prox(weights.sub(grad, alpha=lr), lr * strength)
        fits = isinstance(point, Tensor) and point.shape == total.shape
        expected = f"operators that return a {total.dtype} tensor of shape {tuple(total.shape)}"
        remedy = "Keep the shape and dtype of the input, or give this parameter its own group."
        expect(fits and point.dtype == total.dtype, "regularizer", expected, prox, remedy)
        total += weights - point
    return total.sign().add_(total, alpha=0).to(param.dtype)


def signprox_point(
    param: Tensor, grad: Tensor, lr: float | Tensor, penalty: Penalty, *, clamp: bool = False
) -> Tensor:
    """Compute the parameter after one step.

    Args:
        param: Parameter [w].
        grad: Gradient [g], of the same shape.
        lr: Learning rate [γ].
        penalty: The regulariser [r].
        clamp: With a penalty, stop at zero where the step would pass it; with a constraint, stay in its set.

    Example:
        >>> w, g = torch.tensor([0.003]), torch.tensor([0.1])
        >>> [signprox_point(w, g, 0.01, Penalty("l1", 0.2), clamp=clamp) for clamp in (False, True)]
        [tensor([-0.0070]), tensor([0.])]
    """
    point = param - signprox_direction(param, grad, lr, penalty) * lr
    if not clamp or penalty.is_zero:
        return point
    if penalty.regularizer in CONSTRAINTS:
        return torch.clamp(point, *penalty.box)
    # By signs: a product of small numbers would be zero.
    return torch.where(point.sign() * param.sign() < 0, 0.0, point)


@dataclass(frozen=True, slots=True)
class SignProxSettings:
    """Settings of a step, besides the learning rate.

    Attributes:
        penalty: The regulariser.
        clamp: Stop at zero, or at a bound.
        momentum: Weight of the past in the average of the gradients [β]; 0 for none.
        weight_decay: L2 penalty, added to the gradient.
        maximize: Ascend instead of descend.
    """

    penalty: Penalty
    clamp: bool
    momentum: float
    weight_decay: float
    maximize: bool


def loss_gradient(param: Tensor, grad: Tensor, settings: SignProxSettings) -> Tensor:
    """Return the gradient of what is minimised, without the regulariser."""
    if settings.maximize:
        grad = grad.neg()
    return grad.add(param, alpha=settings.weight_decay) if settings.weight_decay else grad


def signprox_for_loop_(
    params: list[Tensor],
    grads: list[Tensor],
    averages: list[Tensor],
    *,
    lr: float | Tensor,
    settings: SignProxSettings,
) -> None:
    """Make one step of SignProx in place, tensor by tensor.

    Args:
        params: Parameters [w].
        grads: Gradients [g]; left as they are.
        averages: Averages of the gradients, which take their place; empty without momentum.
        lr: Learning rate [γ].
        settings: See :class:`SignProxSettings`.
    """
    for index, (param, raw) in enumerate(zip(params, grads, strict=True)):
        grad = loss_gradient(param, raw, settings)
        if averages:
            beta = settings.momentum
            grad = averages[index].mul_(beta).add_(grad, alpha=1 - beta)
        param.copy_(signprox_point(param, grad, lr, settings.penalty, clamp=settings.clamp))


def signprox_foreach_(
    params: list[Tensor],
    grads: list[Tensor],
    averages: list[Tensor],
    *,
    lr: float | Tensor,
    settings: SignProxSettings,
) -> None:
    """Make the step of :func:`signprox_for_loop_` on whole lists, of tensors of one device and dtype."""
    if settings.maximize:
        grads = list(torch._foreach_neg(grads))
    if settings.weight_decay:
        grads = list(torch._foreach_add(grads, params, alpha=settings.weight_decay))
    if averages:
        torch._foreach_mul_(averages, settings.momentum)
        torch._foreach_add_(averages, grads, alpha=1 - settings.momentum)
    _move_(params, averages or grads, lr, settings)


def signprox_fused_(
    params: list[Tensor],
    grads: list[Tensor],
    averages: list[Tensor],
    *,
    lr: float | Tensor,
    settings: SignProxSettings,
) -> None:
    """Make the step of :func:`signprox_for_loop_` with torch's kernel of SGD for the averages, with momentum.

    Ask :func:`fused_signprox_works` first: the kernel is private API.
    """
    # A step of size zero updates the averages, decay included, in one pass, and leaves the parameters.
    torch._fused_sgd_(
        params,
        grads,
        averages,
        weight_decay=settings.weight_decay,
        momentum=settings.momentum,
        lr=0.0,
        dampening=settings.momentum,
        nesterov=False,
        maximize=settings.maximize,
        is_first_step=False,
    )
    _move_(params, averages, lr, settings)


def _move_(
    params: list[Tensor], grads: list[Tensor], lr: float | Tensor, settings: SignProxSettings
) -> None:
    """Move the parameters; one long vector is faster where their shapes do not matter."""
    penalty = settings.penalty
    clamp = settings.clamp
    if len(params) == 1 or penalty.regularizer == "group" or penalty.has_components:
        points = [
            signprox_point(param, grad, lr, penalty, clamp=clamp)
            for param, grad in zip(params, grads, strict=True)
        ]
    else:
        param, grad = (torch.cat([x.reshape(-1) for x in tensors]) for tensors in (params, grads))
        parts = signprox_point(param, grad, lr, penalty, clamp=clamp).split(
            [param.numel() for param in params]
        )
        points = [part.view(param.shape) for part, param in zip(parts, params, strict=True)]
    torch._foreach_copy_(params, points)


# One probe for each kind of device and type. While torch.compile traces, a probe would become part of the graph.
@cache
@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]  # torch has no annotations here
def fused_signprox_works(device_type: str, dtype: torch.dtype) -> bool:
    """Return whether torch's kernel, here and now, updates the averages and leaves the parameters."""
    one = powers_of_two(device_type, dtype)
    param = one.clone()
    grad = one * 2
    average = one * 4
    settings = SignProxSettings(Penalty(), False, 0.5, 1.0, False)
    # ½·4 + ½·(2 + 1·1) = 3.5, all of them binary fractions.
    works = runs(partial(signprox_fused_, [param], [grad], [average], lr=0.0, settings=settings))
    return works and bool((average == 3.5 * one).all() and (param == one).all())
