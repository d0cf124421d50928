r"""Power laws in the tail of a spectrum, as WeightWatcher fits them to the eigenvalues of :math:`W^\top W`.

Above a start :math:`x_0` the values are taken to have the density :math:`p(x) \propto x^{-\alpha}`. For a given start
the likelihood is largest at

.. math:: \alpha = 1 + n \Big/ \sum_i \ln\frac{x_i}{x_0},

and the start is the value for which the fitted law is nearest to the data, by the distance of Kolmogorov and Smirnov.

Reference:
    Aaron Clauset, Cosma Rohilla Shalizi, M. E. J. Newman. Power-law distributions in empirical data. SIAM Review, 2009.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor


class PowerLaw(NamedTuple):
    """A fitted power law.

    Attributes:
        exponent: The exponent [α]; NaN where there are too few values.
        error: Its standard error.
        start: The smallest value that the law describes.
        distance: Largest difference between the distribution functions of data and law.
    """

    exponent: float
    error: float
    start: float
    distance: float


def fit_power_law(values: Tensor, min_tail: int = 10) -> PowerLaw:
    """Fit a power law to the largest values; what is not positive and finite is left out.

    Cost: n²/2 operations for n values.

    Args:
        values: One-dimensional, in any order.
        min_tail: Smallest number of values that the law has to describe.

    Example:
        >>> law = fit_power_law(1 / torch.linspace(0.005, 0.995, 100))  # quantiles of the law with exponent 2
        >>> round(law.exponent, 1), round(law.error, 1)
        (2.0, 0.1)
    """
    kept = values[torch.isfinite(values) & (values > 0)].cpu().double()
    logs = kept.log().sort().values
    best = PowerLaw(math.nan, math.nan, math.nan, math.inf)
    for first in range(len(logs) - min_tail + 1):
        excess = logs[first:] - logs[first]
        total = float(excess.sum())
        if total == 0:
            break  # all that is left is one value
        num = len(excess)
        slope = num / total
        below = -torch.expm1(-slope * excess)
        steps = torch.arange(num + 1, dtype=torch.float64) / num
        distance = float(torch.maximum(steps[1:] - below, below - steps[:-1]).max())
        if distance < best.distance:
            start = math.exp(float(logs[first]))
            best = PowerLaw(1 + slope, slope / math.sqrt(num), start, distance)
    return best
