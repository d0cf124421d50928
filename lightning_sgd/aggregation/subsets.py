"""Rules that keep the best subset of n − f rows."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import expect
from lightning_sgd.aggregation._aggregator import GramRule
from lightning_sgd.functional.robust.stacked_rows import squared_distances
from lightning_sgd.functional.robust.subsets import (
    smallest_covariance_subset,
    smallest_diameter_subset,
)


class MDA(GramRule):
    """Minimum-diameter averaging: the mean of the n − f rows whose largest distance from each other is smallest.

    The subset is found exactly, by bisection and a vertex cover, not by trying all subsets: 64 workers of which 16
    may be faulty take a fraction of a second, where there are 5·10¹⁴ subsets.

    Cost: one Gram matrix; the search is exponential in f at worst, in practice far from it.

    Args:
        num_byzantine: Maximum number of faulty workers [f].

    Example:
        >>> MDA(1)(torch.tensor([[1.0], [2.0], [3.0], [90.0]]))
        tensor([2.])

    Reference:
        El Mahdi El Mhamdi, Rachid Guerraoui, Arsany Guirguis, Sébastien Rouault. SGD: Decentralized Byzantine
        Resilience. arXiv 1905.03853, 2019.
    """

    def weights(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return uniform weights on the rows of the subset."""
        size = len(gram) - num_byzantine
        return _uniform_on(smallest_diameter_subset(squared_distances(gram), size), len(gram))


class SMEA(GramRule):
    """Smallest maximum eigenvalue averaging: the mean of the n − f rows of smallest top covariance eigenvalue.

    All subsets are tried, so no more than 200 000 are accepted: n = 20 with f = 4 has 4845. Subsets that cannot be the
    best, by the norm and the trace of their covariance, cost no eigenproblem.

    Cost: one Gram matrix, and up to n!/(f!(n − f)!) eigenproblems of size n − f.

    Args:
        num_byzantine: Maximum number of faulty workers [f].

    Example:
        >>> SMEA(1)(torch.tensor([[1.0], [2.0], [3.0], [90.0]]))
        tensor([2.])

    Reference:
        Youssef Allouah, Rachid Guerraoui, Nirupam Gupta, Rafaël Pinot, John Stephan. On the Privacy-Robustness-Utility
        Trilemma in Distributed Learning. ICML 2023.
    """

    def check(self, num_rows: int) -> None:
        """Raise if there are more than 200,000 subsets."""
        super().check(num_rows)
        num_subsets = math.comb(num_rows, self.num_byzantine)
        expected = f"such that {num_rows} workers have at most 200000 subsets"
        remedy = f"There are {num_subsets}. The spectral filter uses the same eigenvalue without enumerating subsets."
        expect(num_subsets <= 200_000, "num_byzantine", expected, self.num_byzantine, remedy)

    def weights(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return uniform weights on the rows of the subset."""
        size = len(gram) - num_byzantine
        return _uniform_on(smallest_covariance_subset(gram, size), len(gram))


def _uniform_on(rows: list[int], num_rows: int) -> Tensor:
    weights = torch.zeros(num_rows, dtype=torch.float64)
    weights[rows] = 1 / len(rows)
    return weights
