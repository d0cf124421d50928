r"""Signal and noise of the gradient from what a training step computes anyway.

One step gives unbiased but very noisy estimates of Tr(Σ) and ‖G‖², here called *terms*. They are computed by
coordinate, summed over steps on the device, and only then divided. Nothing here synchronizes with the host, except
:func:`mean_noise`.

Each recorded step gives one pair of terms, from its ranks, its micro-batches, the two steps before it, or up to 16
groups of its examples. They are summed on the device, and the error comes from their spread between steps. The interval
is widened to cover the spread between measurements, too, because ‖G‖² varies much along a run. Batches of one epoch
share no sample, which lowers their products by Tr(Σ)/N for N samples; that is added back where the loader shuffles or
reads all rows in order. Under a mean over tokens, a sample is a sequence.

The product cₖ of two gradients k steps apart is free of their variance, but it underestimates ‖G‖², because the weights
have moved against the earlier gradient. Under heavy-ball momentum β that move builds up gradually, so it can be
extrapolated away:

‖G‖² ≈ c₁ + (c₁ − c₂)/β.

Nesterov's method moves by 1 + β times a gradient and then by β², so that β²/(1 + β) takes the place of β.

The relative error is about the curvature times the learning rate, which is small while noise dominates the gradient.
The estimate has about six times the variance of one product, so it needs hundreds of steps if the noise scale is far
above the batch size.

Near the edge of stability the weights oscillate within two or three steps. The products then rise with the lag, and the
estimate of ‖G‖² is far too low. The monitor changes to another source if (c₂ + c₃)/2 − c₁, summed over about 50 steps,
exceeds four standard errors and an eighth of that estimate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from lightning_sgd.functional.noise.noise_scale import GradientNoise
from lightning_sgd.functional.precision import widest_dtype

NUM_MOMENTS = 6


@cache
def stride_for(size: int, num: int) -> int:
    """Return a stride that selects about ``num`` of ``size`` entries, from all rows and columns of any shape.

    Example:
        >>> stride_for(64 * 64, 64), stride_for(10, 64)
        (65, 1)
    """
    stride = max(min(size // max(num, 1), size - 1), 1)
    while math.gcd(stride, size) > 1 and size:
        stride += 1
    return stride


def strided(flat: Tensor, stride: int, offset: int) -> Tensor:
    """Return a view of every ``stride``-th entry, whose length does not depend on the offset."""
    if stride == 1:
        return flat
    return flat[offset % stride : flat.numel() // stride * stride : stride]


def batch_terms(total: Tensor, squares: Tensor, count: Tensor, inverse_sizes: Tensor) -> Tensor:
    """Estimate Tr(Σ) and ‖G‖² by coordinate, shape (2, s), from gradients of independent batches at one point.

    Args:
        total: Sum of the gradients, shape (s,).
        squares: Sum of their squares.
        count: Their number; the result is not finite for fewer than two.
        inverse_sizes: Sum of the reciprocals of their batch sizes.

    Example:
        >>> rows = torch.tensor([[3.0, 1.0], [1.0, 1.0]])  # of 4 samples each
        >>> batch_terms(rows.sum(0), rows.square().sum(0), torch.tensor(2), torch.tensor(2 / 4)).sum(1)
        tensor([8., 4.])
    """
    signal = (total.square() - squares) / (count * (count - 1))
    return torch.stack([(squares - count * signal) / inverse_sizes, signal])


def group_terms(groups: Tensor, gradient: Tensor, batch_size: int) -> tuple[Tensor, Tensor]:
    """Estimate the terms from what equal groups of examples add to a batch's gradient, shapes (m, s) and (s,).

    Also returns two squared norms: of the difference between their sum and the gradient, and of all inputs.
    """
    total = groups.sum(0)
    own = groups.square().sum(0)
    count = groups.new_full((), len(groups))
    squares = torch.stack([(total - gradient).square().sum(), (own + gradient.square()).sum()])
    return batch_terms(count * total, count**2 * own, count, count**2 / batch_size), squares


def successive_terms(rows: Sequence[Tensor], momentum: float, batch_size: int) -> Tensor:
    r"""Estimate Tr(Σ) and ‖G‖² by coordinate, shape (2, s), from the gradients of three successive steps.

    The product :math:`c_k = \langle g_t, g_{t-k}\rangle` has no noise term for k > 0, but it underestimates ‖G‖²,
    because the weights have moved against :math:`g_{t-k}` since. Under heavy-ball momentum β each move is β times the
    one before, plus a new gradient. So :math:`c_2 - c_1 \approx \beta (c_1 - \|G\|^2)`, up to a relative error of the
    order of curvature × learning rate, which is the squared frequency at which the weights oscillate.

    Args:
        rows: The three gradients, oldest first.
        momentum: Decay of the optimizer's first moment [β].
        batch_size: Samples behind the last gradient.
    """
    second, first, last = rows
    signal = last * (first + (first - second) / momentum)
    return torch.stack([batch_size * (last.square() - signal), signal])


def noisy_columns(rows: Tensor) -> Tensor:
    """Return a mask of the coordinates whose successive gradients, shape (m, s), differ by noise.

    Others follow the weights, as a dead unit does under an L2 penalty. Their differences add up, which looks like a
    tail index of 1. Of 64 independent values, 7 in a row are monotonic with a probability of 2%, and 21 alternate with
    one of 0.5%, whatever their distribution.
    """
    signs = rows.diff(dim=0).sign()
    is_noisy = torch.ones(rows.shape[1], dtype=torch.bool, device=rows.device)
    alternation = 1 - 2 * (torch.arange(len(signs), device=rows.device)[:, None] % 2)
    for values, length in ((signs, 6), (signs * alternation, 20)):
        if len(values) >= length:
            is_noisy &= (values.unfold(0, length, 1).sum(2).abs() < length).all(0)
    return is_noisy


def moments_of(terms: Tensor) -> Tensor:
    """Return the summands of :func:`mean_noise`, shape (…, 6, n), for the terms of steps, shape (…, 2, n).

    Those of a step are zeros if one of them is not finite.
    """
    trace, signal = terms.to(widest_dtype(terms.device)).unbind(-2)
    count = torch.ones_like(trace)
    products = trace * trace, signal * signal, trace * signal
    moments = torch.stack([count, trace, signal, *products], dim=-2)
    return moments.where(moments.isfinite().all(dim=(-2, -1), keepdim=True), 0.0)


def mean_noise(moments: Sequence[float]) -> GradientNoise:
    """Average over steps, given one column of their summed :func:`moments_of`.

    Variances are second moments, which is right for the ratio of the two means, however both drift.
    """
    count, trace, signal, *second = moments
    var_trace, var_signal, covariance = (each / count**2 for each in second)
    return GradientNoise(
        trace / count, signal / count, var_trace, var_signal, covariance, round(count)
    )
