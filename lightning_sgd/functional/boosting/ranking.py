"""Ranking by pairs: of two documents of a query, the more relevant one should have the higher score."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import softplus

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.functional.boosting.losses import BoostingLoss


@dataclass(frozen=True)
class PairwiseLogistic(BoostingLoss):
    r"""Logistic loss of the pairs of rows within a group that have different targets, as in RankNet.

    .. math::
        \ell = \sum_{i, j:\, y_i > y_j} \log\bigl(1 + e^{-\sigma (F_i - F_j)}\bigr)

    The mean is over the groups that have such pairs. A pair weighs the product of its rows' weights. Time and
    memory grow with the squares of the sizes of the groups.

    Args:
        sigma: Steepness [σ].

    Example:
        >>> scores, grades, group = torch.zeros(3, 1), torch.tensor([2, 0, 1]), torch.zeros(3)
        >>> first, second = PairwiseLogistic().gradients(scores, grades, groups=group)
        >>> first.flatten(), second.flatten()
        (tensor([-1.,  1.,  0.]), tensor([0.5000, 0.5000, 0.5000]))
    """

    sigma: float = 1.0
    needs_groups = True

    def task_loss(
        self,
        scores: Tensor,
        targets: Tensor,
        weights: Tensor | None = None,
        groups: Tensor | None = None,
    ) -> Tensor:
        """Compute the mean over the groups of the sums over their pairs."""
        better, worse = ordered_pairs(targets, groups)
        flat = scores.reshape(-1)
        losses = softplus(-self.sigma * (flat[better] - flat[worse]))
        if weights is not None:
            losses = losses * (weights[better] * weights[worse]).to(losses)
        return losses.sum() / self.size(targets, weights, groups).clamp(min=1)

    def gradients(
        self,
        scores: Tensor,
        targets: Tensor,
        weights: Tensor | None = None,
        groups: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Compute the derivatives of the sum over all pairs."""
        better, worse = ordered_pairs(targets, groups)
        flat = scores.reshape(-1)
        doubts = (-self.sigma * (flat[better] - flat[worse])).sigmoid()
        pulls = self.sigma * doubts
        bends = self.sigma**2 * doubts * (1 - doubts)
        if weights is not None:
            shares = (weights[better] * weights[worse]).to(flat)
            pulls, bends = pulls * shares, bends * shares
        nothing = torch.zeros_like(flat)
        first = nothing.index_add(0, better, -pulls).index_add(0, worse, pulls)
        # Both orders of a pair have the same second derivative, so that its rows share it.
        second = nothing.index_add(0, better, bends).index_add(0, worse, bends)
        return first.reshape(scores.shape), second.reshape(scores.shape)

    def initial_score(self, targets: Tensor, weights: Tensor | None = None) -> Tensor:
        """Return 0: a constant changes no difference of scores."""
        del targets, weights
        return torch.zeros(1)

    def size(
        self, targets: Tensor, weights: Tensor | None = None, groups: Tensor | None = None
    ) -> Tensor:
        """Count the groups with rows of different targets."""
        del weights
        better, _ = ordered_pairs(targets, groups)
        assert groups is not None
        return torch.tensor(float(len(groups[better].unique())), device=targets.device)


def ordered_pairs(targets: Tensor, groups: Tensor | None) -> tuple[Tensor, Tensor]:
    """List the pairs of rows of one group with different targets, the row with the larger target first.

    Args:
        targets: Grades of relevance, shape (b,) or (b, 1).
        groups: Number of each row's group, shape (b,), in any order.

    Returns:
        Two vectors of row numbers.

    Raises:
        ValueError: If there are no groups.
    """
    remedy = (
        "Use batches of the form `(x, y, weight, group)`, or dictionaries with the key `group`."
    )
    expect(groups is not None, "groups", "given for a pairwise loss", Words("none"), remedy)
    assert groups is not None
    order = groups.argsort(stable=True)
    _, sizes = groups[order].unique_consecutive(return_counts=True)
    starts = sizes.cumsum(0) - sizes
    # Each row beside all rows of its group: Σ n² pairs for groups of n rows.
    partners = sizes.repeat_interleave(sizes)
    left = torch.arange(len(groups), device=groups.device).repeat_interleave(partners)
    first_of_row = (partners.cumsum(0) - partners).repeat_interleave(partners)
    offsets = torch.arange(len(left), device=groups.device) - first_of_row
    right = starts.repeat_interleave(sizes).repeat_interleave(partners) + offsets
    left, right = order[left], order[right]
    flat = targets.reshape(-1)
    is_ordered = flat[left] > flat[right]
    return left[is_ordered], right[is_ordered]
