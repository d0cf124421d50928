r"""The noise scale of gradients: the batch size at which noise and signal are equally large.

A gradient of b samples has the mean G and the squared length E‖g‖² = ‖G‖² + Tr(Σ)/b. From m gradients at one point

    ‖G‖² ≈ mean of ⟨g_i, g_j⟩ over pairs,     Tr(Σ) ≈ b·(mean of ‖g_i‖² − that),

both without a bias. Batches of b and of mb samples, the second being the mean of the first, give the same numbers.
Their ratio Tr(Σ)/‖G‖² is the noise scale. Ratios of single estimates are biased and have no variance, so sums over
points are divided. Along the gradient, a quadratic model gives for steps of the best size

    steps(B) = steps(∞)·(1 + scale/B),     samples(B) = samples(0)·(1 + B/scale).

The error is a jackknife estimate; with two gradients it comes from the spread between measurements. The curvature-aware
scale, Tr(HΣ)/GᵀHG, would require Hessian-vector products.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from operator import attrgetter

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import expect
from lightning_sgd.functional.precision import to_float64


@dataclass(frozen=True, slots=True)
class GradientNoise:
    """Estimates of signal and noise from several gradients at one point; sums over points are meaningful.

    Attributes:
        trace: Variance of a gradient of one sample, summed over coordinates [Tr Σ].
        gradient_sq: Squared length of the mean gradient, without the noise in it; may be negative [‖G‖²].
        var_trace: Variance of the estimate ``trace``.
        var_gradient_sq: Variance of the estimate ``gradient_sq``.
        covariance: Covariance of the two estimates.
        num_pairs: Number of gradients less 1.
    """

    trace: float
    gradient_sq: float
    var_trace: float
    var_gradient_sq: float
    covariance: float
    num_pairs: int


# Unlike `astuple`, this copies nothing.
_fields_of = attrgetter(*(field.name for field in fields(GradientNoise)))


@dataclass(frozen=True, slots=True)
class NoiseScale:
    """A gradient noise scale estimate with a confidence interval.

    Attributes:
        value: The noise scale in samples, never negative; infinite if the mean gradient is indistinguishable from zero.
        low: Lower bound of Fieller's interval at two standard errors.
        high: Upper bound; infinite if the mean gradient may be zero.
    """

    value: float
    low: float
    high: float


def gradient_noise(rows: Tensor, batch_size: int) -> GradientNoise:
    """Estimate signal and noise from gradients at one point.

    Variances are by the jackknife, leaving out one gradient at a time. They are too large by a factor between 1 and 2
    if noise outweighs the mean gradient by far, and never too small on average. For two gradients, of which none can be
    left out, they are second moments, which is right for the ratio of sums over many points.

    Args:
        rows: One gradient, or sketch of a gradient, in each row, shape (m, s).
        batch_size: Samples behind one row [b].

    Raises:
        ValueError: If there are fewer than two rows.

    Example:
        >>> noise = gradient_noise(torch.tensor([[3.0, 1.0], [1.0, 1.0]]), batch_size=4)
        >>> noise.trace, noise.gradient_sq  # 4·|g₁ − g₂|²/2 and ⟨g₁, g₂⟩
        (8.0, 4.0)
    """
    m = len(rows)
    remedy = "A variance estimate needs at least two."
    expect(m >= 2, "rows", "of two gradients or more", tuple(rows.shape), remedy)
    wide = to_float64(rows)
    gram = wide @ wide.T
    own = gram.diagonal()
    total = gram.sum()
    trace, gradient_sq = _estimates(own.sum(), total, m, batch_size)
    if m == 2:
        t = float(trace)
        g = float(gradient_sq)
        return GradientNoise(t, g, t * t, g * g, t * g, 1)
    # The estimates without each gradient in turn, from sums of the one Gram matrix.
    left = _estimates(own.sum() - own, total - 2 * gram.sum(dim=1) + own, m - 1, batch_size)
    spread = torch.stack(left)
    spread = spread - spread.mean(dim=1, keepdim=True)
    # The jackknife: estimates without one of m differ little, and their spread times (m − 1)/m is the variance.
    (var_trace, cov), (_, var_sq) = ((m - 1) / m * spread @ spread.T).tolist()
    return GradientNoise(float(trace), float(gradient_sq), var_trace, var_sq, cov, m - 1)


def _estimates(squares: Tensor, total: Tensor, m: int, b: int) -> tuple[Tensor, Tensor]:
    # Pairs of different gradients only: their noise is independent, so it does not lengthen the product on average.
    gradient_sq = (total - squares) / (m * (m - 1))
    return b * (squares / m - gradient_sq), gradient_sq


def total_noise(looks: Sequence[GradientNoise]) -> GradientNoise:
    """Sum the estimates over several points."""
    return GradientNoise(*(sum(column) for column in zip(*map(_fields_of, looks), strict=True)))


def weighted_noise(estimates: Sequence[GradientNoise]) -> GradientNoise:
    """Sum estimates weighted by their degrees of freedom, so that a small sample does not drown out a large one."""
    most = max(each.num_pairs for each in estimates)
    return total_noise([_scaled(each, each.num_pairs / most) for each in estimates])


def _scaled(noise: GradientNoise, weight: float) -> GradientNoise:
    return GradientNoise(
        weight * noise.trace,
        weight * noise.gradient_sq,
        weight**2 * noise.var_trace,
        weight**2 * noise.var_gradient_sq,
        weight**2 * noise.covariance,
        noise.num_pairs,
    )


def noise_scale(noise: GradientNoise) -> NoiseScale:
    """Divide noise by signal, in samples.

    Example:
        >>> generator = torch.Generator().manual_seed(0)
        >>> rows = 0.1 + torch.randn(64, 1000, generator=generator)  # ‖G‖² = 10, Tr Σ = 32·1000
        >>> scale = noise_scale(gradient_noise(rows, batch_size=32))
        >>> scale.low < 3200 < scale.high
        True
    """
    # An estimate of the trace from successive steps can be negative, though a variance cannot.
    s = max(noise.trace, 0.0)
    g = noise.gradient_sq
    if g > 0:
        value = s / g
    elif s > 0:
        value = math.inf
    else:
        value = math.nan
    if noise.num_pairs < 2 or not math.isfinite(s + g):
        return NoiseScale(value, 0.0, math.inf)
    # Fieller: all θ with (s − θg)² ≤ 4·Var(s − θg), a quadratic inequality. The factor corrects the jackknife for few
    # gradients. A ratio of normal estimates has no variance, so an interval value ± error would be wrong.
    factor = 4 * noise.num_pairs / (noise.num_pairs - 1)
    a = g * g - factor * noise.var_gradient_sq
    b = s * g - factor * noise.covariance
    c = s * s - factor * noise.var_trace
    root = math.sqrt(max(b * b - a * c, 0.0))
    if a > 0 and g > 0:
        return NoiseScale(value, max((b - root) / a, 0.0), max((b + root) / a, 0.0))
    # A gradient of length zero cannot be excluded: the interval has no upper end.
    low = (b - root) / a if a < 0 < c else 0.0
    return NoiseScale(value, max(low, 0.0), math.inf)


def pooled_scale(estimates: Sequence[GradientNoise]) -> NoiseScale:
    """Pool points along a run, with an interval that also covers their spread: ‖G‖² varies much between points."""
    pooled = weighted_noise(estimates)
    num = len(estimates)
    within = noise_scale(pooled)
    if num < 3:
        return within
    rows = torch.tensor(
        [[x.trace, x.gradient_sq, x.num_pairs] for x in estimates], dtype=torch.float64
    )
    weights = rows[:, 2:] / rows[:, 2].max()
    spread = weights * (rows[:, :2] - (weights * rows[:, :2]).sum(0) / weights.sum())
    (var_trace, cov), (_, var_sq) = (num / (num - 1) * spread.T @ spread).tolist()
    between = noise_scale(
        GradientNoise(pooled.trace, pooled.gradient_sq, var_trace, var_sq, cov, num - 1)
    )
    return NoiseScale(within.value, min(within.low, between.low), max(within.high, between.high))


def with_replacement(noise: GradientNoise, num_samples: float) -> GradientNoise:
    """Correct for batches of one epoch, which share no sample: their products have the mean ‖G‖² − Tr(Σ)/N."""
    a = 1 / num_samples
    return replace(
        noise,
        gradient_sq=noise.gradient_sq + a * noise.trace,
        var_gradient_sq=noise.var_gradient_sq + 2 * a * noise.covariance + a * a * noise.var_trace,
        covariance=noise.covariance + a * noise.var_trace,
    )


def factors_towards(scale: float, batch_size: float) -> list[float]:
    """List the powers of two by which a batch comes nearer to the noise scale, beginning with 1.

    Example:
        >>> factors_towards(scale=230, batch_size=64), factors_towards(scale=20, batch_size=64)
        ([1.0, 2.0, 4.0], [1.0, 0.5, 0.25])
    """
    doublings = round(math.log2(scale / batch_size))
    sign = 1 if doublings > 0 else -1
    return [2.0 ** (sign * k) for k in range(abs(doublings) + 1)]


def steps_ratio(scale: float, batch_size: float, new_batch_size: float) -> float:
    """Compute the number of steps at another batch size over that at this one, each with its best learning rate.

    Its inverse is the ratio of the best learning rates.

    Example:
        >>> steps_ratio(scale=100, batch_size=100, new_batch_size=200)
        0.75
    """
    if math.isinf(scale):
        return batch_size / new_batch_size
    return (1 + scale / new_batch_size) / (1 + scale / batch_size)
