"""Statistics of the features that enter a layer, with one row per sample, token or pixel and one column per unit."""

from __future__ import annotations

from math import ceil, isqrt

import torch
from torch import Tensor

from lightning_sgd.functional.spectra.gram import gram_matrix, gram_singular_values, normalize
from lightning_sgd.functional.spectra.rank_measures import rankme


def choose_rows(num_rows: int, count: int) -> Tensor:
    """Return one index from each of at most ``count`` equal parts, without random numbers.

    The offsets follow the golden ratio: a constant stride could hit the same position in every sample.

    Example:
        >>> choose_rows(40, 4), choose_rows(3, 4)
        (tensor([ 0, 16, 22, 38]), tensor([0, 1, 2]))
    """
    count = min(count, num_rows)
    parts = torch.arange(count + 1, device="cpu")
    edges = parts * num_rows // max(count, 1)
    return edges[:-1] + edges.diff() * (parts[:-1] * 610 % 987) // 987


def choose_units(x: Tensor, count: int = 4096) -> Tensor:
    """Return a view with at most ``count`` evenly spaced units, which are in the last dimension.

    Example:
        >>> choose_units(torch.arange(7), 3)
        tensor([0, 3, 6])
    """
    return x[..., :: ceil(x.shape[-1] / count)]


def rank_and_variation(rows: Tensor) -> tuple[float, float]:
    """Return RankMe of N × K features, and the fraction of their squared norm that is not in their mean row.

    Unlike the metric, this takes the Gram matrix of the shorter side. Both numbers are 0 if all features are.

    Example:
        >>> [round(each, 3) for each in rank_and_variation(torch.eye(2))]
        [2.0, 0.5]
    """
    rows, _ = normalize(rows, torch.float64)
    values = gram_singular_values(gram_matrix(rows if len(rows) <= rows.shape[1] else rows.T))
    variation = (rows - rows.mean(0)).square().sum() / rows.square().sum().clamp_min(1.0)
    return float(rankme(values)), float(variation)


def variation_between_samples(x: Tensor, sample_dim: int | None, max_rows: int = 256) -> Tensor:
    """Return the fraction of the squared norm of features that varies between samples at the same position.

    This is ``|x - x.mean(sample_dim)|² / |x|²``, or 0 if all features are, on a regular grid of at most ``max_rows``
    rows. It does not wait for the device.

    Args:
        x: Features with the units in the last dimension. The other dimensions are the samples and any positions.
        sample_dim: The dimension of the samples. With ``None``, every row counts as a sample, which gives an upper
            bound on the variation along any dimension of the grid.
        max_rows: The size of the grid. Positions get at most its square root.

    Example:
        >>> positions = torch.eye(2).expand(3, 2, 2)
        >>> variation_between_samples(positions, 0), variation_between_samples(positions, None)
        (tensor(0.), tensor(0.5000))
    """
    if sample_dim is None:
        x = _thin_out(x, range(x.ndim - 1), max_rows).flatten(0, -2)
    else:
        x = _thin_out(x.movedim(sample_dim, 0), range(1, x.ndim - 1), isqrt(max_rows))
        x = _thin_out(x, range(1), max_rows // x.shape[1:-1].numel())
    x = _at_least_single(x)
    x = x / x.abs().amax().clamp_min(torch.finfo(x.dtype).tiny)  # the squares must not overflow
    offsets = x - x[0]  # exactly zero for equal samples, which their mean would not give
    return (offsets - offsets.mean(0)).square().sum() / x.square().sum().clamp_min(1.0)


def range_between_samples(x: Tensor, sample_dim: int | None) -> tuple[Tensor, Tensor]:
    """Return how far samples differ in the extremes of a unit, relative to the largest feature, and that feature.

    Unlike :func:`variation_between_samples`, whose arguments it takes, this reads every row.

    Example:
        >>> range_between_samples(torch.tensor([[[0.0], [4.0]], [[0.0], [3.0]]]), 0)
        (tensor(0.2500), tensor(4.))
    """
    row_dims = tuple(range(x.ndim - 1))
    if sample_dim is not None and x.ndim > 2:
        position_dims = tuple(dim for dim in row_dims if dim != sample_dim)
        x = torch.cat([x.amin(position_dims), x.amax(position_dims)], dim=1)
        row_dims = (0,)
    low = _at_least_single(x.amin(row_dims))
    high = _at_least_single(x.amax(row_dims))
    peak = torch.maximum(-low, high).amax()
    return (high - low).amax() / peak.clamp_min(torch.finfo(peak.dtype).tiny), peak


def _thin_out(x: Tensor, dims: range, count: int) -> Tensor:
    """Return a strided view whose dimensions ``dims`` have at most ``count`` elements together."""
    index = [slice(None)] * x.ndim
    # Short dimensions come first, and leave what they do not need to the others.
    for done, dim in enumerate(sorted(dims, key=x.size)):
        wanted = max(int(count ** (1 / (len(dims) - done))), 1)
        step = ceil(x.shape[dim] / wanted)
        index[dim] = slice((x.shape[dim] - 1) % step // 2, None, step)
        count //= ceil(x.shape[dim] / step)
    return x[tuple(index)]


def _at_least_single(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))
