r"""Stochastic signs: one random bit for each coordinate of a gradient, whose mean says how large it is.

Plain signs of different workers do not add up to the sign of their mean: of 0.1, 0.1 and −1 two are positive. Noise
before the sign repairs that. With uniform noise of width b a sign q of g has

.. math:: P(q = +1) = \frac{b + g}{2b}, \qquad E\,q = g/b \quad \text{for } |g| \le b,

so the sum of the votes has the mean gradient for its mean, divided by b. With Gaussian noise,
:math:`P(q = +1) = \Phi(g/\sigma)`, and the signs are as private as the noise makes the gradient.
"""

from __future__ import annotations

import math
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect, expect_one_of, is_finite_at_least
from lightning_sgd._tensors.devices import block_size

Calibration: TypeAlias = Literal["classical", "analytic"]


def sto_sign(
    gradient: Tensor, b: float | Tensor, generator: torch.Generator | None = None
) -> Tensor:
    """Sample signs whose expectation is ``gradient / b``, clamped to [−1, 1].

    Args:
        gradient: Tensor of any shape [g]; NaN is treated as 0.
        b: Positive noise scale: a number, or a tensor broadcastable to the gradient. Use the same value on all workers,
            since a smaller one gives a worker more weight.
        generator: Random number generator. Seed it differently on each worker: shared noise does not average out.

    Returns:
        Boolean tensor with the shape of the gradient, ``True`` for +1.

    Example:
        >>> generator = torch.Generator().manual_seed(0)
        >>> signs = sto_sign(torch.full((100_000,), 0.03), 0.1, generator)
        >>> round(signs.double().mean().item(), 2)  # (0.1 + 0.03) / 0.2
        0.65
    """
    _expect_numbers(gradient)
    if not isinstance(b, Tensor):
        expect(is_finite_at_least(b, 0) and b > 0, "b", "a number above 0", b, "Try 0.1.")
    # In units of b, so that noise and gradient are compared in one pass.
    ratio = gradient if isinstance(b, float) and b == 1.0 else gradient / b
    return exceeds_noise(ratio.nan_to_num(nan=0.0), generator)


def exceeds_noise(ratio: Tensor, generator: torch.Generator | None) -> Tensor:
    """Return :func:`sto_sign` of a gradient in units of b that has no NaN."""
    return torch.empty_like(ratio).uniform_(-1.0, 1.0, generator=generator) < ratio


def dp_sign(gradient: Tensor, sigma: float, generator: torch.Generator | None = None) -> Tensor:
    """Return the signs of the gradient after adding Gaussian noise, for differential privacy.

    Args:
        gradient: Tensor of any shape [g]; NaN is treated as 0.
        sigma: Standard deviation of the noise [σ]; ``DPSign`` calibrates it to a privacy budget.
        generator: Random number generator; privacy requires a secret seed.

    Returns:
        Boolean tensor with the shape of the gradient, ``True`` for +1.

    Example:
        >>> generator = torch.Generator().manual_seed(0)
        >>> signs = dp_sign(torch.full((100_000,), 0.03), 0.1, generator)
        >>> round(signs.double().mean().item(), 2)  # Φ(0.3)
        0.62
    """
    _expect_numbers(gradient)
    expect(is_finite_at_least(sigma, 0) and sigma > 0, "sigma", "a number above 0", sigma, "Try 1.")
    noise = torch.randn(
        gradient.shape, generator=generator, dtype=gradient.dtype, device=gradient.device
    )
    return noise.mul_(sigma).add_(gradient.nan_to_num(nan=0.0)) > 0


def _expect_numbers(gradient: object) -> None:
    is_real = isinstance(gradient, Tensor) and gradient.is_floating_point()
    got = Words(str(gradient.dtype)) if isinstance(gradient, Tensor) else gradient
    expect(is_real, "gradient", "a tensor of real numbers", got, "Convert it with `float()`.")


def gaussian_sigma(
    epsilon: float, delta: float, sensitivity: float, calibration: Calibration = "analytic"
) -> float:
    r"""Compute the Gaussian noise that makes one release of a vector (ε, δ)-differentially private.

    Args:
        epsilon: Bound of the logarithm of the ratio of probabilities [ε].
        delta: Probability with which it may be exceeded [δ], in (0, 1).
        sensitivity: Largest distance between two such vectors [Δ₂].
        calibration: ``classical`` is :math:`\Delta_2\sqrt{2\ln(1.25/\delta)}/\epsilon`, proved for ε < 1; ``analytic``
            the smallest that suffices, for any ε.

    Example:
        >>> [round(gaussian_sigma(0.5, 1e-5, 1.0, kind), 4) for kind in ("classical", "analytic")]
        [9.6896, 7.0318]

    Reference:
        Borja Balle, Yu-Xiang Wang. Improving the Gaussian Mechanism for Differential Privacy. ICML 2018.
    """
    expect_one_of(calibration, Calibration, "calibration", "The default is 'analytic'.")
    fits = is_finite_at_least(epsilon, 0) and epsilon > 0
    expect(fits, "epsilon", "a number above 0", epsilon, "Try 0.5.")
    fits = is_finite_at_least(delta, 0) and 0 < delta < 1
    expect(fits, "delta", "in (0, 1)", delta, "Try 1e-5.")
    fits = is_finite_at_least(sensitivity, 0) and sensitivity > 0
    expect(fits, "sensitivity", "a number above 0", sensitivity, "It is twice the clipping norm.")
    if calibration == "classical":
        remedy = "The classical guarantee requires epsilon < 1; use calibration='analytic'."
        expect(epsilon < 1, "epsilon", "below 1 with calibration='classical'", epsilon, remedy)
        return sensitivity * math.sqrt(2 * math.log(1.25 / delta)) / epsilon
    return sensitivity * _analytic_sigma(epsilon, delta)


def gaussian_epsilon(sigma: float, delta: float) -> float:
    r"""Compute the privacy of a vector with Gaussian noise.

    Several releases, each of which may depend on the earlier ones, are as private as one with their noise divided by
    the root of their number.

    Args:
        sigma: Standard deviation of the noise, in units of the sensitivity [σ/Δ₂].
        delta: Probability with which the bound may be exceeded [δ].

    Example:
        >>> round(gaussian_epsilon(7.0318, 1e-5), 4)
        0.5
    """
    from scipy.optimize import brentq

    if _delta(0.0, sigma) <= delta:
        return 0.0
    most = 1.0
    while _delta(most, sigma) > delta:
        most *= 2
    return float(brentq(lambda epsilon: _delta(epsilon, sigma) - delta, 0.0, most, xtol=1e-12))


def _analytic_sigma(epsilon: float, delta: float) -> float:
    """Return the noise for a sensitivity of 1, at which the δ of the mechanism is the one asked for."""
    from scipy.optimize import brentq

    return math.exp(brentq(lambda s: _delta(epsilon, math.exp(s)) - delta, -20.0, 40.0, xtol=1e-12))


def _delta(epsilon: float, sigma: float) -> float:
    """Return the probability with which ε is exceeded, by the theorem of Balle and Wang."""
    from scipy.special import log_ndtr

    above = math.exp(log_ndtr(0.5 / sigma - epsilon * sigma))
    # By logarithms: e^ε times a tiny probability would overflow.
    return above - math.exp(epsilon + log_ndtr(-0.5 / sigma - epsilon * sigma))


def common_widths(measured: Tensor) -> Tensor:
    """Return what all ranks take for the size of each tensor's gradient: the largest but for a tenth, at least one.

    Where data differ few ranks have large gradients, and a median would cut them. A single faulty rank raises nothing.

    Args:
        measured: What each rank has measured, of shape (n, p); ranks with zero or no number are left out.

    Returns:
        Tensor of shape (p,); zero where nobody has a gradient.

    Example:
        >>> common_widths(torch.tensor([[1.0, 0.0], [2.0, 5.0], [900.0, float("nan")]]))
        tensor([2., 5.])
    """
    # Not `nanquantile`, which waits for the device.
    is_known = measured.isfinite() & (measured > 0)
    ordered = measured.where(is_known, torch.nan).sort(dim=0).values  # NaN last
    last = (is_known.sum(dim=0, keepdim=True) - 1).clamp(min=0).to(measured.dtype)
    return ordered.gather(0, (0.9 * last).long())[0].nan_to_num(nan=0.0)


def smooth_widths(old: Tensor, new: Tensor, smoothing: float) -> Tensor:
    """Move the widths of earlier steps towards the new ones; tensors without an old or a new one take the other.

    Example:
        >>> smooth_widths(torch.tensor([1.0, 0.0, 3.0]), torch.tensor([2.0, 5.0, 0.0]), 0.5)
        tensor([1.5000, 5.0000, 3.0000])
    """
    is_known = (old > 0) & (new > 0)
    return torch.where(is_known, smoothing * old + (1 - smoothing) * new, torch.maximum(old, new))


def scaled_sign(values: Tensor) -> tuple[Tensor, Tensor]:
    r"""Compress a vector u to its signs and one number, :math:`\|u\|_1/d`; zero counts as positive.

    Of an empty vector the number is 0.

    The squared error is :math:`\|u\|_2^2 - \|u\|_1^2/d`, the smallest that signs with one number allow.

    Args:
        values: Vector of shape (d,) [u].

    Returns:
        Boolean tensor of shape (d,), and the number, as a tensor without dimensions.

    Example:
        >>> signs, scale = scaled_sign(torch.tensor([3.0, -1.0, 0.5, -0.1]))
        >>> signs.tolist(), round(scale.item(), 4)
        ([True, False, True, False], 1.15)
    """
    return values >= 0, values.abs().sum() / max(1, values.numel())


def mean_magnitude(values: Tensor, used: Tensor | None = None) -> Tensor:
    """Return the number of :func:`scaled_sign` for the used elements, without waiting for a device.

    Args:
        values: Vector of shape (d,).
        used: Which elements count, of shape (d,); by default all.

    Example:
        >>> mean_magnitude(torch.tensor([3.0, -1.0, 9.0]), torch.tensor([True, True, False]))
        tensor(2.)
    """
    if values.is_cpu:
        return scaled_sign(values if used is None else values[used])[1]
    size = block_size(values, 1, 1)
    if used is None:
        total = torch.stack(torch._foreach_norm(values.split(size), 1)).sum()
        return total / max(1, len(values))
    pairs = list(zip(values.split(size), used.split(size), strict=True))
    total = torch.stack([part.where(mask, 0.0).abs_().sum() for part, mask in pairs]).sum()
    return total / torch.stack([mask.sum() for _, mask in pairs]).sum().clamp_min(1)


def subtract_signs_(values: Tensor, scale: Tensor, used: Tensor | None = None) -> Tensor:
    """Subtract from the used elements their scaled signs, in place, and return the signs.

    Args:
        values: Vector of shape (d,); zero counts as positive.
        scale: Tensor without dimensions.
        used: Which elements change, of shape (d,); by default all.

    Example:
        >>> values = torch.tensor([3.0, -1.0])
        >>> subtract_signs_(values, torch.tensor(2.0)).tolist(), values.tolist()
        ([True, False], [1.0, 1.0])
    """
    signs = values >= 0
    steps = torch.rsub(signs.view(torch.int8), 1, alpha=2)  # ∓1, in a quarter of the bytes
    values.addcmul_(steps if used is None else steps.mul_(used), scale.to(values.device))
    return signs


def vote_feedback(residual: Tensor, margin: Tensor, used: Tensor | None = None) -> Tensor:
    r"""Decide a vote with the margins left from earlier ones, and charge one vote for the step.

    .. math:: u = e + \sum_m q_m, \qquad s = \mathrm{sgn}\,u, \qquad e \leftarrow u - s

    The reference code divides all three by the number of voters. In units of votes the signs are the same, and the
    residual of unweighted votes is an exact integer. Zero counts as positive, which the next vote makes up for.

    Args:
        residual: Votes that have not led to a step yet, of shape (d,) [e]; changed in place.
        margin: The sum of the signs of all workers, of shape (d,).
        used: Where a step is taken, of shape (d,), if not everywhere; elsewhere the residual stays.

    Returns:
        Boolean tensor of shape (d,), ``True`` for +1.

    Example:
        >>> residual = torch.tensor([4.0, 0.0])
        >>> vote_feedback(residual, torch.tensor([-1.0, -3.0])).tolist(), residual.tolist()
        ([True, False], [2.0, -2.0])
    """
    residual.add_(margin if used is None else margin.where(used, 0.0))
    return subtract_signs_(residual, residual.new_ones(()), used)


def weighted_margin(signs: Tensor, weights: Tensor) -> Tensor:
    r"""Compute the weighted sum of votes, :math:`\sum_m c_m q_m`.

    Args:
        signs: Boolean tensor of shape (M, d), ``True`` for +1 [q].
        weights: Of shape (M, 1), or (M, d) with one per coordinate [c]. A negative weight reverses a vote.

    Returns:
        Tensor of shape (d,).

    Example:
        >>> signs = torch.tensor([[True, False], [False, False]])
        >>> weighted_margin(signs, torch.tensor([[2.0], [0.5]]))
        tensor([ 1.5000, -2.5000])
    """
    # Not a matrix product, which autocast and TF32 would round.
    return signs.view(torch.uint8).to(weights.dtype).mul_(2).sub_(1).mul_(weights).sum(dim=0)


def reweight_votes(weights: Tensor, agreement: Tensor, decay: float) -> Tensor:
    r"""Raise the weights of votes that agreed with the outcome, and lower the others.

    .. math:: c \leftarrow \beta c + 2a - 1

    Weights start at 1 and, for β < 1, stay within ±1/(1 − β).

    Args:
        weights: Of shape (M, 1) or (M, d) [c].
        agreement: Of the same shape [a]: the fraction of a worker's signs that equal the outcome, or per coordinate
            whether its sign does.
        decay: Factor of the old weights [β], in [0, 1].

    Example:
        >>> reweight_votes(torch.ones(2, 1), torch.tensor([[1.0], [0.25]]), 0.6).flatten()
        tensor([1.6000, 0.1000])
    """
    return (weights * decay).add_(agreement.to(weights.dtype), alpha=2).sub_(1)
