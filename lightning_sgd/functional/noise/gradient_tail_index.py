"""Tail indices of gradient noise: of each coordinate over batches, and of all coordinates pooled.

The paper pools all coordinates, as if they were independent and of one law. In a network they are neither: unequal
scales alone make Gaussian noise look heavy-tailed. The index by coordinate needs no such assumption.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from lightning_sgd.functional.noise.dyadic_ladder import coordinate_sums, pack_nonzero
from lightning_sgd.functional.noise.gradient_sample import GradientSample, pair_differences
from lightning_sgd.functional.noise.tail_index import (
    MIN_ROW_BLOCKS,
    LadderFit,
    TailIndexResult,
    default_levels,
    dyadic_tail_index,
    inverse_slope,
    largest_divisor,
    log_moment_tail_index,
)

MIN_SAMPLES = 16
MIN_DRIFT_PAIRS = 6
NEGLIGIBLE_DRIFT = 0.02
"""A variance of the logarithm of the noise's scale that lowers a Gaussian's index by about 0.05."""
NOTHING = TailIndexResult(math.nan, math.nan)


@dataclass(frozen=True)
class GradientTailIndex:
    """Tail indices of one sample of gradients.

    Attributes:
        coordinate: Index by coordinate over batches, from differences of pairs; 1/α is averaged over coordinates.
        pooled: Index of all entries of the noise as one sequence, batch after batch, by the paper's estimator.
        pooled_profile: Dyadic index and profile of the same sequence.
        pooled_shuffled: The paper's estimator for the same entries in random order. It equals ``pooled`` up to noise if
            they are independent and of one law, as the estimator supposes.
        layers: Index by coordinate of each parameter.
    """

    coordinate: TailIndexResult
    pooled: TailIndexResult
    pooled_profile: TailIndexResult
    pooled_shuffled: float
    layers: dict[str, float] = field(default_factory=dict)


def gradient_tail_index(
    sample: GradientSample, generator: torch.Generator, layers: bool = False, sparse: bool = False
) -> GradientTailIndex:
    """Measure the tails of the noise in a sample.

    Args:
        sample: Gradients at one point.
        generator: Source of the random order, on the CPU.
        layers: Whether to measure each parameter as well.
        sparse: Estimate each coordinate's index from the batches in which its gradient is nonzero. Otherwise sparse
            gradients inflate the index, because sums that add mostly zeros hardly grow. No effect on dense gradients.

    Example:
        >>> generator = torch.Generator().manual_seed(0)
        >>> rows = torch.randn(64, 4000, generator=generator) * torch.logspace(-3, 3, 4000)
        >>> found = gradient_tail_index(GradientSample(rows, 1, {}, 0), generator)
        >>> round(found.coordinate.alpha, 1), found.pooled_shuffled < 1.3  # scales that differ look heavy
        (2.0, True)
    """
    estimate = _by_nonzero_entries if sparse else _by_coordinate
    coordinate = estimate(sample.rows)
    noise = sample.noise.flatten()
    # A permutation keeps the values and destroys their order: where the index changes with it, the entries are not
    # alike.
    order = torch.randperm(noise.numel(), generator=generator).to(noise.device)
    parts = sample.layers.items() if layers else ()
    return GradientTailIndex(
        coordinate,
        _paper(noise),
        dyadic_tail_index(noise) if noise.numel() >= MIN_SAMPLES else NOTHING,
        _paper(noise[order]).alpha,
        {name: estimate(sample.rows[:, part]).alpha for name, part in parts},
    )


def _by_coordinate(rows: Tensor, levels: int | None = None) -> TailIndexResult:
    return dyadic_tail_index(pair_differences(rows), levels, dim=0) if len(rows) >= 4 else NOTHING


def _by_nonzero_entries(rows: Tensor) -> TailIndexResult:
    """Estimate the index after moving each column's nonzero entries to the top; zeros do not belong to a tail."""
    packed, levels = _without_zeros(rows)
    found = _by_coordinate(packed, levels)
    if packed is rows:
        return found
    return replace(found, zero_fraction=float((pair_differences(rows) == 0).float().mean()))


def _without_zeros(rows: Tensor) -> tuple[Tensor, int]:
    """Return the rows with each column's nonzero entries at the top, and the number of doublings that they allow."""
    counts = rows.count_nonzero(dim=0)
    if int(counts.sum()) in (0, rows.numel()):
        return rows, default_levels(len(rows) // 2, MIN_ROW_BLOCKS)
    typical = int(counts[counts > 0].median())
    levels = default_levels(typical // 2, MIN_ROW_BLOCKS)
    block = 2 << levels  # rows behind one sum of the top level
    # Only complete blocks count: the estimator skips a column in a block where it is all zero.
    packed, _ = pack_nonzero(rows, block)
    # Blocks are weighted equally, so one that few columns reach would mostly add variance.
    widths = packed.count_nonzero(dim=1)
    return packed[widths > widths[:1] // 4], levels


def successive_tail_index(rows: Tensor, generator: torch.Generator) -> tuple[float, float]:
    """Return the index by coordinate and its standard error, for the gradients of successive steps, shape (m, s).

    A mixture of scales looks heavy-tailed. So if the scale of the noise drifts, only neighboring steps are summed.
    """
    sizes = pair_differences(pack_nonzero(rows, 2)[0]).abs()
    widths = sizes.count_nonzero(dim=1)
    sizes = sizes[widths > widths[:1] // 4]
    mixed, error = _over_pair_orders(rows, generator)
    # Drift only lowers the index, so one of 2 or more needs no correction.
    if mixed >= 2 or len(sizes) < MIN_DRIFT_PAIRS or not _has_drifting_scale(sizes):
        return mixed, error
    near, far = _growth_of_sums(sizes, lag=1), _growth_of_sums(sizes, lag=2)
    if len(near) < 2:
        return math.nan, math.nan
    # Each pair is in two sums. Drift between neighbors biases them by about as much as a further lag adds.
    error = math.hypot(
        near.std() / math.sqrt((len(near) + 1) / 2), (far.mean() - near.mean()).relu()
    )
    return inverse_slope(float(near.mean()), error)


def _has_drifting_scale(sizes: Tensor) -> bool:
    """Test by permutation whether nearby rows have similar magnitudes, which i.i.d. rows do not, whatever the tails."""
    logs = sizes.log().where(sizes > 0, math.nan)
    logs = (logs - logs.nanmean(0)).nan_to_num()
    covariances = logs @ logs.T / sizes.any(0).sum()
    generator = torch.Generator().manual_seed(0)
    lags = (1, 2, 3)
    orders = torch.rand(1000, len(sizes), generator=generator, device="cpu").argsort()
    orders[0] = torch.arange(len(sizes), device="cpu")  # the observed order
    means = torch.cat([covariances[orders[:, :-k], orders[:, k:]] for k in lags], dim=1).mean(1)
    found = means[0]
    by_chance = means[1:]
    return bool(found > by_chance.quantile(0.99) and found > by_chance.mean() + NEGLIGIBLE_DRIFT)


def _growth_of_sums(sizes: Tensor, lag: int) -> Tensor:
    """Estimate 1/α from each two rows a, b that are ``lag`` apart, as the mean of log₂|a ± b| − log₂ √|ab|."""
    ratios = sizes[lag:] / sizes[:-lag]
    growth = (ratios - 1 / ratios).abs().log2() / 2
    means = growth.where(growth.isfinite(), math.nan).nanmean(1)  # without zeros and ties
    return means[means.isfinite()]


def _over_pair_orders(
    rows: Tensor, generator: torch.Generator, num: int = 8
) -> tuple[float, float]:
    """Return the index by coordinate and its standard error, averaged over random orders and signs of the pairs.

    If the noise has few dimensions, much of the error depends on which pairs share a sum, and the spread over one set
    of blocks often misses that. Pairs stay together, because their difference removes the drift of the gradient.
    """
    found = []
    num_pairs = len(rows) // 2
    for _ in range(num):
        pairs = torch.randperm(num_pairs, generator=generator)[:, None]
        order = 2 * pairs + torch.rand(num_pairs, 2, generator=generator).argsort(dim=1)
        found.append(_index_alone(rows[order.flatten()]))
    variance = sum((each.standard_error / each.alpha**2) ** 2 for each in found) / num
    return inverse_slope(sum(1 / each.alpha for each in found) / num, math.sqrt(variance))


def _index_alone(rows: Tensor) -> TailIndexResult:
    """Return the index and the error of :func:`_by_nonzero_entries`, without its diagnostics."""
    packed, levels = _without_zeros(rows)
    if len(packed) < 4:
        return NOTHING
    sums, _ = coordinate_sums(pair_differences(packed), levels)
    fit = LadderFit(sums)
    return TailIndexResult(*inverse_slope(*fit.combine(fit.slope_weights())))


def _paper(entries: Tensor) -> TailIndexResult:
    num = entries.numel()
    if num < MIN_SAMPLES:
        return NOTHING
    length = largest_divisor(num)
    # A prime number has no such divisor: take ⌊√K⌋ and leave the last entries out.
    return log_moment_tail_index(entries, length if length > 1 else math.isqrt(num))
