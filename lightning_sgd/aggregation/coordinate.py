"""Coordinate-wise rules."""

from __future__ import annotations

from torch import Tensor

from lightning_sgd.aggregation._aggregator import CoordinateRule
from lightning_sgd.functional.robust.order_statistics import (
    column_median,
    mean_near_median,
    mean_near_trimmed_mean,
    trimmed_mean,
)


class CoordinateMedian(CoordinateRule):
    r"""Coordinate-wise median. For an even number of rows, the mean of the two middle values.

    Its breakdown point is 1/2, but its error grows like :math:`\sqrt d`, and with heterogeneous data it is far from the
    mean. Applying :class:`~lightning_sgd.NNM` first removes much of that error.

    Cost: a sorting network, :math:`O(n \log^2 n)` elementwise minima and maxima per coordinate.

    Args:
        num_byzantine: Maximum number of faulty workers [f].

    Example:
        >>> import torch
        >>> CoordinateMedian(1)(torch.tensor([[1.0, 5.0], [2.0, 4.0], [90.0, -90.0]]))
        tensor([2., 4.])
    """

    def reduce(self, block: Tensor, num_byzantine: int) -> Tensor:
        """Return the median of each column."""
        return column_median(block)


class TrimmedMean(CoordinateRule):
    """Coordinate-wise mean without the ``num_byzantine`` smallest and largest values.

    It needs 2f < n, and is off by no more than κ = 6r(1 + r), r = f/(n − 2f), times the variance of the honest rows.

    Cost: the same as the median, and less for small f.

    Args:
        num_byzantine: Maximum number of faulty workers [f]. This many values are trimmed at each end.

    Example:
        >>> import torch
        >>> TrimmedMean(1)(torch.tensor([[1.0], [2.0], [4.0], [90.0]]))
        tensor([3.])
    """

    def reduce(self, block: Tensor, num_byzantine: int) -> Tensor:
        """Return the trimmed mean of each column."""
        return trimmed_mean(block, num_byzantine)


class MeaMed(CoordinateRule):
    """Coordinate-wise mean of the n − f values nearest to the median.

    Cost: a sorting network, as the median.

    Args:
        num_byzantine: Maximum number of faulty workers [f]. This many values are discarded.

    Example:
        >>> import torch
        >>> MeaMed(1)(torch.tensor([[1.0], [2.0], [3.0], [90.0]]))
        tensor([2.])

    Reference:
        Cong Xie, Oluwasanmi Koyejo, Indranil Gupta. Generalized Byzantine-tolerant SGD. arXiv 1802.10116, 2018.
    """

    def reduce(self, block: Tensor, num_byzantine: int) -> Tensor:
        """Return the mean of the values nearest to the median of each column."""
        return mean_near_median(block, num_byzantine)


class Phocas(CoordinateRule):
    """Coordinate-wise mean of the n − f values nearest to the trimmed mean.

    Cost: a sorting network, as the median.

    Args:
        num_byzantine: Maximum number of faulty workers [f]. This many values are discarded.

    Example:
        >>> import torch
        >>> Phocas(1)(torch.tensor([[1.0], [2.0], [3.0], [90.0]]))
        tensor([2.])

    Reference:
        Cong Xie, Oluwasanmi Koyejo, Indranil Gupta. Phocas: dimensional Byzantine-resilient stochastic gradient
        descent. arXiv 1805.09682, 2018.
    """

    def reduce(self, block: Tensor, num_byzantine: int) -> Tensor:
        """Return the mean of the values nearest to the trimmed mean of each column."""
        return mean_near_trimmed_mean(block, num_byzantine)
