"""Accuracy on worst-case inputs, over batches and ranks, as a torchmetrics ``Metric``."""

from __future__ import annotations

from torch import Tensor

from lightning_sgd.metrics._robust_metric import RobustMetric


class RobustAccuracy(RobustMetric):
    """Fraction of labels that are predicted correctly under an adversarial attack.

    Every sample, token or pixel whose label is not ignored counts once. At ε = 0 this is torchmetrics' micro-averaged
    accuracy.

    Works in any ``LightningModule`` hook, even if gradients are disabled. The model is attacked in evaluation mode. An
    attack can miss adversarial examples, so run a stronger one on ``attack.exported(model)`` before publishing results.

    Args:
        attack: The attack. Use more ``steps`` and ``restarts`` than in training for a reliable estimate.
        **kwargs: Additional keyword arguments for ``torchmetrics.Metric``.

    Raises:
        ValueError: If ``attack`` is not a valid attack.

    Example:
        >>> import torch
        >>> from lightning_sgd import LpAttack
        >>> model = torch.nn.Linear(1, 2, bias=False)
        >>> _ = model.weight.data.copy_(torch.tensor([[-1.0], [1.0]]))
        >>> metric = RobustAccuracy(LpAttack("linf", eps=0.5, bounds=None))
        >>> metric.update(model, torch.tensor([[0.2], [0.4], [0.6], [0.8]]), torch.ones(4, dtype=torch.long))
        >>> metric.compute()
        tensor(0.5000)
    """

    higher_is_better = True
    plot_upper_bound = 1.0

    def compute(self) -> Tensor:
        """Compute the accuracy. NaN if there are no samples or the targets are not class labels."""
        return self.sums[2] / self.sums[0]
