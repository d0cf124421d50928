"""Loss on worst-case inputs, over batches and ranks, as a torchmetrics ``Metric``."""

from __future__ import annotations

from torch import Tensor

from lightning_sgd.metrics._robust_metric import RobustMetric


class RobustLoss(RobustMetric):
    """Mean loss under an adversarial attack, over all targets that are not ignored.

    Use it to select the best epoch of adversarial training, which is often not the last. It adds no cost in a
    ``MetricCollection`` with :class:`~lightning_sgd.RobustAccuracy`.

    Args:
        attack: The adversary; its ``loss_fn`` is the loss.
        **kwargs: Additional keyword arguments for ``torchmetrics.Metric``.

    Raises:
        ValueError: If ``attack`` is not a valid attack.

    Example:
        >>> import torch
        >>> from lightning_sgd import LpAttack
        >>> attack = LpAttack("linf", eps=0.5, bounds=None, loss_fn=torch.nn.functional.mse_loss)
        >>> metric = RobustLoss(attack)
        >>> metric.update(torch.nn.Identity(), torch.ones(4, 2), torch.zeros(4, 2))
        >>> metric.compute()
        tensor(2.2500)
    """

    higher_is_better = False

    def compute(self) -> Tensor:
        """Compute the mean; NaN without samples."""
        return self.sums[1] / self.sums[0]
