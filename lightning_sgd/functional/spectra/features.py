"""Statistics of the features that enter a layer, with one row per sample, token or pixel and one column per unit."""

from __future__ import annotations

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
