"""The plain mean, as a control."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd.aggregation._aggregator import CoordinateRule
from lightning_sgd.functional.robust.stacked_rows import combine


@check_arguments
class Mean(CoordinateRule):
    r"""The mean of the rows, :math:`\sum_i w_i x_i / \sum_i w_i`. Not robust: one faulty row can move it arbitrarily.

    Up to ``num_byzantine`` non-finite rows are dropped, so a host that produces NaN does not corrupt the result.

    Cost: one pass over the rows.

    Args:
        num_byzantine: Maximum number of rows to drop [f].
        worker_weights: Weight of each worker, such as its batch size; equal by default.

    Example:
        >>> import torch
        >>> Mean()(torch.tensor([[1.0, 2.0], [3.0, 4.0]]))
        tensor([2., 3.])
    """

    def __init__(
        self, num_byzantine: int = 0, worker_weights: Sequence[float] | None = None
    ) -> None:
        super().__init__(num_byzantine)
        self._weigh_workers(worker_weights)

    def reduce(self, block: Tensor, num_byzantine: int) -> Tensor:
        """Return the mean of each column."""
        if len(block) == 1:
            return block[0]
        return combine(self._shares(len(block))[None], block)[0]
