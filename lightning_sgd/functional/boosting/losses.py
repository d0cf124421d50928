"""Losses that boosting can fit. Each knows its derivatives in the scores, and the best constant score."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, one_hot, softplus

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.functional.boosting.newton import total_weight
from lightning_sgd.functional.precision import to_float64


class BoostingLoss(ABC):
    """A loss of scores of shape (b, O), with its first derivatives and the diagonal of its second derivatives."""

    needs_groups = False
    """Whether rows are compared within groups, such as the documents of one query."""
    first_order_hessian = 1.0
    """What stands in for the second derivatives where only the first ones are used."""

    @abstractmethod
    def task_loss(
        self,
        scores: Tensor,
        targets: Tensor,
        weights: Tensor | None = None,
        groups: Tensor | None = None,
    ) -> Tensor:
        """Compute the mean loss, a scalar.

        Args:
            scores: Outputs of the model [F], shape (b, O).
            targets: What they should say [y], shape (b,), or (b, O) where each output has its own.
            weights: Weights of the rows, shape (b,); a weight of 2 counts as two equal rows.
            groups: Number of each row's group, shape (b,); only for losses that compare rows.
        """

    @abstractmethod
    def gradients(
        self,
        scores: Tensor,
        targets: Tensor,
        weights: Tensor | None = None,
        groups: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Compute the first [g] and second [h] derivatives of the summed loss, each of shape (b, O).

        Args:
            scores: As for :meth:`task_loss`.
            targets: As for :meth:`task_loss`.
            weights: As for :meth:`task_loss`; the derivatives are those of the weighted sum.
            groups: As for :meth:`task_loss`.
        """

    @abstractmethod
    def initial_score(self, targets: Tensor, weights: Tensor | None = None) -> Tensor:
        """Compute the constant score with the smallest loss [c0], shape (O,).

        Raises:
            ValueError: If the loss cannot use these targets.
        """

    def hits(self, scores: Tensor, targets: Tensor) -> Tensor | None:
        """Tell which rows are classified correctly, shape (b,); ``None`` where there are no classes."""
        del scores, targets
        return None

    def size(
        self, targets: Tensor, weights: Tensor | None = None, groups: Tensor | None = None
    ) -> Tensor:
        """Compute the number by which :meth:`task_loss` divides its sum, for a mean over batches."""
        del groups
        return (
            targets.new_tensor(len(targets), dtype=torch.float)
            if weights is None
            else weights.sum()
        )


class RowLoss(BoostingLoss):
    """A loss that is a sum over rows."""

    @abstractmethod
    def row_losses(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compute the loss of each row, shape (b,)."""

    @abstractmethod
    def row_gradients(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the derivatives of each row's loss, each of shape (b, O)."""

    def task_loss(
        self,
        scores: Tensor,
        targets: Tensor,
        weights: Tensor | None = None,
        groups: Tensor | None = None,
    ) -> Tensor:
        """Compute the weighted mean over the rows."""
        del groups
        losses = self.row_losses(scores, targets)
        return (
            losses.mean()
            if weights is None
            else losses @ weights.to(losses) / total_weight(weights)
        )

    def gradients(
        self,
        scores: Tensor,
        targets: Tensor,
        weights: Tensor | None = None,
        groups: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Compute the derivatives of the weighted sum over the rows."""
        del groups
        first, second = self.row_gradients(scores, targets)
        if weights is None:
            return first, second
        column = weights.to(first)[:, None]
        return first * column, second * column


@dataclass(frozen=True)
class SquaredError(RowLoss):
    """Squared error (F − y)², summed over the outputs.

    Example:
        >>> SquaredError().gradients(torch.tensor([[3.0]]), torch.tensor([1.0]))
        (tensor([[4.]]), tensor([[2.]]))
    """

    # The second derivative itself, a constant: with 1, a step would go twice as far as the target.
    first_order_hessian = 2.0

    def row_losses(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compute the squared errors."""
        return (scores - like_scores(targets, scores)).square().sum(dim=1)

    def row_gradients(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Compute 2·(F − y) and 2."""
        return 2 * (scores - like_scores(targets, scores)), torch.full_like(scores, 2)

    def initial_score(self, targets: Tensor, weights: Tensor | None = None) -> Tensor:
        """Compute the mean of the targets."""
        return weighted_mean(targets, weights)


@dataclass(frozen=True)
class BinaryLogistic(RowLoss):
    """Logistic loss log(1 + e^(−yF)) for two classes, whose sigmoid is the probability of class 1.

    Targets are 0 and 1; the formula's y = −1 and 1 follows from them. With several outputs, each is a question of its
    own.

    Example:
        >>> scores = torch.tensor([[3.0]]).log()
        >>> BinaryLogistic().gradients(scores, torch.tensor([1]))
        (tensor([[-0.2500]]), tensor([[0.1875]]))
    """

    def row_losses(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compute the logistic losses."""
        signs = 2 * like_scores(targets, scores) - 1
        return softplus(-signs * scores).sum(dim=1)

    def row_gradients(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Compute p − y and p·(1 − p) for the probability p."""
        signs = 2 * like_scores(targets, scores) - 1
        # Not p − y, which loses all digits where they agree.
        return -signs * (-signs * scores).sigmoid(), scores.sigmoid() * (-scores).sigmoid()

    def hits(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compare the more probable class with the target; with several outputs, the fraction correct."""
        return ((scores > 0) == like_scores(targets, scores)).float().mean(dim=1)

    def initial_score(self, targets: Tensor, weights: Tensor | None = None) -> Tensor:
        """Compute the logarithm of the odds of class 1."""
        is_valid = bool(((targets == 0) | (targets == 1)).all())
        remedy = "For more classes, use `softmax_cross_entropy`."
        expect(is_valid, "targets", "0 or 1 for two classes", some(targets), remedy)
        share = weighted_mean(targets, weights).clamp(*_bounds(len(targets)))
        return share.logit()


@dataclass(frozen=True)
class SoftmaxCrossEntropy(RowLoss):
    """Cross-entropy of several classes, with one output for each.

    Args:
        num_classes: Needed only for :meth:`initial_score`, where the last classes may have no samples.

    Example:
        >>> SoftmaxCrossEntropy().gradients(torch.zeros(1, 2), torch.tensor([1]))
        (tensor([[ 0.5000, -0.5000]]), tensor([[0.2500, 0.2500]]))
    """

    num_classes: int | None = None

    def row_losses(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compute the cross-entropies."""
        return cross_entropy(scores, targets.long(), reduction="none")

    def row_gradients(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Compute p − 1[c = y] and p·(1 − p) for the probabilities p."""
        shares = scores.softmax(dim=1)
        hits = one_hot(targets.long(), scores.shape[1]).to(shares)
        return shares - hits, shares * (1 - shares)

    def hits(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compare the most probable class with the target."""
        return (scores.argmax(dim=1) == targets).float()

    def initial_score(self, targets: Tensor, weights: Tensor | None = None) -> Tensor:
        """Compute the log class frequencies."""
        classes = targets.long()
        is_valid = bool((targets == classes).all()) and int(classes.min()) >= 0
        if is_valid and self.num_classes is not None:
            is_valid = int(classes.max()) < self.num_classes
        expected = f"class indices from 0 to {(self.num_classes or 0) - 1 or 'C − 1'}"
        expect(is_valid, "targets", expected, some(targets), "Use zero-based labels.")
        hits = one_hot(classes, self.num_classes or -1)
        shares = weighted_mean(hits, weights).clamp(*_bounds(len(targets)))
        return shares.log()


@dataclass(frozen=True)
class GeneralizedIDivergence(RowLoss):
    """Generalised I-divergence between y + 1 and e^F, for ranking by graded relevance y ≥ 0, row by row.

    Example:
        >>> GeneralizedIDivergence().gradients(torch.zeros(1, 1), torch.tensor([2]))
        (tensor([[-2.]]), tensor([[1.]]))
    """

    def row_losses(self, scores: Tensor, targets: Tensor) -> Tensor:
        """Compute the divergences, which are 0 for F = log(y + 1)."""
        grades = like_scores(targets, scores) + 1
        return (grades * (grades.log() - scores) - grades + scores.exp()).sum(dim=1)

    def row_gradients(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Compute e^F − (y + 1) and e^F."""
        sizes = scores.exp()
        return sizes - like_scores(targets, scores) - 1, sizes

    def initial_score(self, targets: Tensor, weights: Tensor | None = None) -> Tensor:
        """Compute the logarithm of the mean of y + 1."""
        is_valid = bool((targets >= 0).all())
        expect(is_valid, "targets", "at least 0", some(targets), "Use relevance grades.")
        return (weighted_mean(targets, weights) + 1).log()


def like_scores(targets: Tensor, scores: Tensor) -> Tensor:
    """Give targets the shape and type of the scores: (b,) and (b, 1) would be broadcast to (b, b).

    Raises:
        ValueError: If there is not one target for each score.
    """
    expect(
        targets.numel() == scores.numel(),
        "targets",
        f"one for each of the scores of shape {tuple(scores.shape)}",
        Words(f"the shape {tuple(targets.shape)}"),
        "Set `out_features` to the number of targets per row, or to 1.",
    )
    return targets.reshape(scores.shape).to(scores.dtype)


def weighted_mean(targets: Tensor, weights: Tensor | None) -> Tensor:
    """Average over the rows, in float64; the result has shape (O,)."""
    rows = to_float64(targets.reshape(len(targets), -1))
    weights = None if weights is None else to_float64(weights)
    means = rows.mean(dim=0) if weights is None else weights @ rows / weights.sum()
    return means.to(torch.get_default_dtype()).to(targets.device)


def some(targets: Tensor) -> Words:
    """Describe targets by the smallest and the largest."""
    return Words(f"values from {targets.min().item():g} to {targets.max().item():g}")


def _bounds(num_rows: int) -> tuple[float, float]:
    # A class without samples counts as half a sample: the logarithm of 0 would be infinite.
    least = 0.5 / num_rows
    return least, 1 - least
