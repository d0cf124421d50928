"""Tell whether a group of samples stands out from the scores of the others."""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

MIN_GAP = 1.5
"""Above all clean runs on five data sets; ``benchmarks/wrong_labels.py`` checks it on other runs."""


def hard_classes(scores: Tensor, labels: Tensor) -> list[int]:
    """Return the classes whose median score exceeds 90% of the other scores, hardest first.

    They have at least 3 samples, and less than half of all.

    Example:
        >>> hard_classes(torch.arange(40.0), torch.tensor([0, 1] * 18 + [2] * 4))
        [2]
    """
    is_known = scores.isfinite() & (labels >= 0)
    values, ranked = (each[is_known].numpy() for each in (scores, labels))
    order = np.argsort(-values)
    classes, sizes = np.unique(ranked, return_counts=True)
    middles = ranked[order].argsort(kind="stable")[sizes.cumsum() - sizes + sizes // 2]
    # Counted by value, so that ties make no class hard.
    places = np.searchsorted(-values[order], -values[order[middles]], side="right") - 1
    is_hard = places - sizes // 2 < 0.1 * (len(order) - sizes)
    is_hard &= (sizes >= 3) & (2 * sizes < len(order))
    return [int(each) for each in classes[is_hard][places[is_hard].argsort()]]


def group_stands_out(scores: Tensor, labels: Tensor, hard: list[int]) -> bool:
    """Return whether there is a gap within one of the :func:`hard_classes`, or among all other samples.

    Far below the hard classes, a gap only sets apart the samples that resemble them.
    """
    is_hard = torch.isin(labels, labels.new_tensor(hard))
    own, order = labels[is_hard].sort()
    classes = scores[is_hard][order].split(own.unique(return_counts=True)[1].tolist())
    floor = min((float(each.nanmedian()) / 2 for each in classes), default=-math.inf)
    return max([score_gap(scores[~is_hard], floor), *map(score_gap, classes)]) > MIN_GAP


def score_gap(scores: Tensor, floor: float = -math.inf) -> float:
    """Return how much wider the widest gap among the scores is than a smooth tail would make it.

    Clean data have a long tail of hard samples too, so high scores alone say little. With the scores in descending
    order, take the spacings between the ranks k, k/f, k/f² and k/f³. In any generalized Pareto tail, light or heavy,
    they form a geometric sequence: the middle one is the geometric mean of the other two. A second group of samples
    makes it wider. The result is the largest such ratio over k and f = 2, 4, each lowered by two standard errors.
    It is at most about 1 for a smooth tail, and independent of the scores' unit and offset. NaN is ignored, and so
    is a gap below ``floor``.

    Example:
        >>> smooth = -torch.linspace(0.001, 1, 1000).log()
        >>> score_gap(smooth) < 1, score_gap(torch.cat([smooth, 10 + smooth[::20]])) > MIN_GAP
        (True, True)
    """
    values = np.sort(scores[scores.isfinite()].numpy())[::-1]
    # Once only, since a hinge loss puts most samples at zero, which is no part of the tail.
    values = values[: np.count_nonzero(values > values[-1:]) + 1]
    widest = 0.0
    for factor in (2, 4):
        rank = 0.9 * len(values)
        while rank >= 4 * factor**3:  # spacings over fewer samples are too noisy
            ranks = np.array([int(rank / factor**power) for power in range(4)])
            below, middle, above = np.diff(values[ranks].astype(np.float64))
            if (
                below and above and values[ranks[2]] >= floor
            ):  # ties have no spacing to compare with
                # The logarithm of a spacing over n samples has a variance of about 1 / n.
                error = math.sqrt(np.sum([0.25, 1, 0.25] / -np.diff(ranks)))
                widest = max(widest, middle / math.sqrt(below * above) * math.exp(-2 * error))
            rank /= 1.2
    return float(widest)
