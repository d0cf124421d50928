"""Centred clipping."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of, is_finite_at_least
from lightning_sgd.aggregation._aggregator import GramRule
from lightning_sgd.functional.robust.geometric_median import distances_from, medoid

Start: TypeAlias = Literal["previous", "medoid"]


@check_arguments
class CenteredClipping(GramRule):
    r"""Centered clipping: a center plus the mean deviation from it, with each deviation clipped to ``radius``.

    .. math:: v \leftarrow v + \sum_i w_i (x_i - v) \min(1, \tau / \lVert x_i - v \rVert), \qquad \sum_i w_i = 1,

    repeated ``num_iterations`` times.

    Cost: one Gram matrix, and one vector of state with ``start="previous"``.

    Args:
        num_byzantine: Maximum number of faulty workers [f].
        radius: How far one row may move the result [τ], about the distance of honest rows from each other;
            ``"auto"`` takes the median distance of the rows from the current result. Values from papers that use the
            momentum m ← βm + g must be multiplied by 1 − β for the momentum of ``ByzantineStrategy``.
        num_iterations: Steps per call [L].
        worker_weights: Weight of each worker [w], such as its batch size; equal by default.
        start: The first center: the ``previous`` call's result, initially zero, or the ``medoid``, which is the row
            with the smallest sum of distances to the others.

    Example:
        >>> rows = torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.0, 2.0], [1.0, 1.0], [10.0, 10.0]])
        >>> rule = CenteredClipping(1, radius=1.0, num_iterations=1)
        >>> rule(rows)
        tensor([0.4828, 0.4828])

    Reference:
        Sai Praneeth Karimireddy, Lie He, Martin Jaggi. Learning from History for Byzantine Robust Optimization. ICML
        2021.
    """

    uses_previous_output = True  # also of the pickles that predate `start`

    def __init__(
        self,
        num_byzantine: int,
        radius: float | Literal["auto"] = "auto",
        num_iterations: int = 3,
        worker_weights: Sequence[float] | None = None,
        *,
        start: Start = "previous",
    ) -> None:
        super().__init__(num_byzantine)
        self._weigh_workers(worker_weights)
        fits = radius == "auto" or (is_finite_at_least(radius, 0.0) and radius > 0)
        expect(
            fits,
            "radius",
            "a positive number or auto",
            radius,
            "The default, 'auto', adapts to the rows.",
        )
        expect(
            num_iterations >= 1, "num_iterations", "at least 1", num_iterations, "The default is 3."
        )
        expect_one_of(start, Start, "start", "The default is 'previous'.")
        self.radius = radius
        self.num_iterations = num_iterations
        self.uses_previous_output = start == "previous"

    def weights(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return the weights of the rows and, last, that of the previous result if the rule starts from it."""
        n = len(gram) - 1 if self.uses_previous_output else len(gram)
        shares = self._shares(n)
        first = n if self.uses_previous_output else medoid(gram, shares)
        # The current result is a combination a of rows and previous result, so the Gram matrix has all distances.
        a = torch.eye(len(gram), dtype=gram.dtype)[first]
        for _ in range(self.num_iterations):
            distances = distances_from(gram, a)[:n]
            # While faulty rows are fewer than half, they cannot move the median out of the range of the honest
            # distances.
            radius = float(distances.quantile(0.5)) if self.radius == "auto" else self.radius
            pull = shares * torch.where(distances > radius, radius / distances, 1.0)
            # v + Σ pᵢ(xᵢ − v), written as weights on v and on the rows.
            a = (1 - pull.sum()) * a
            a[:n] += pull
        return a
