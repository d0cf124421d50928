"""Tell whether a group of samples stands out from the scores of the others."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from torch import Tensor

MIN_GAP = 1.5
"""Above all clean runs on five data sets; ``benchmarks/wrong_labels.py`` checks it on other runs."""


def score_gap(scores: Tensor) -> float:
    """Return how much wider the widest gap among the scores is than a smooth tail would make it.

    Clean data have a long tail of hard samples too, so high scores alone say little. With the scores in descending
    order, take the spacings between the ranks k, k/f, k/f² and k/f³. In any generalized Pareto tail, light or heavy,
    they form a geometric sequence: the middle one is the geometric mean of the other two. A second group of samples
    makes it wider. The result is the largest such ratio over k and f = 2, 4, each lowered by two standard errors.
    It is at most about 1 for a smooth tail, and independent of the scores' unit and offset. NaN is ignored.

    Example:
        >>> import torch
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
            if below and above:  # ties have no spacing to compare with
                # The logarithm of a spacing over n samples has a variance of about 1 / n.
                error = math.sqrt(np.sum([0.25, 1, 0.25] / -np.diff(ranks)))
                widest = max(widest, middle / math.sqrt(below * above) * math.exp(-2 * error))
            rank /= 1.2
    return float(widest)
