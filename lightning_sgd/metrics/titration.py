"""The titration score over batches and ranks, as a torchmetrics ``Metric``."""

from __future__ import annotations

from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect_one_of
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd.functional.classification import (
    expect_labels,
    expect_layout,
    read_labels,
    warn_if_probabilities,
)
from lightning_sgd.functional.noise.titration import expect_confidence
from lightning_sgd.metrics._scalar_metric import ScalarMetric

ScoreName: TypeAlias = Literal["joint", "conditional", "confident"]


@check_arguments
class TitrationScore(ScalarMetric):
    """Fraction of predictions on noisy inputs that are confident and differ from the reference.

    For one noise level; use a ``MetricCollection`` for several. The state is a few counts, which are added over ranks.

    Args:
        score: ``"joint"`` divides by all predictions, ``"conditional"`` by those that differ from the reference (0
            if none does). ``"confident"`` is the fraction of confident predictions, regardless of the reference.
        gamma: Probability above which a prediction counts as confident [γ].
        temperature: Softmax temperature [τ].
        ignore_index: A label to ignore in addition to -100, such as 255 in segmentation masks.
        class_dim: Class dimension of the outputs, 1 or -1. Only needed if both fit the targets, as when a sequence has
            as many tokens as there are classes.
        **kwargs: Additional keyword arguments for ``torchmetrics.Metric``.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> metric = TitrationScore()
        >>> logits = torch.tensor([[9.0, 0.0], [0.0, 9.0], [0.0, 0.1], [9.0, 0.0]])
        >>> metric.update(logits, torch.tensor([0, 0, 0, 0]))  # the second is wrong and sure, the third only wrong
        >>> metric.compute()
        tensor(0.2500)

    Reference:
        Erichson et al., https://arxiv.org/abs/2008.00123
    """

    is_differentiable = False
    higher_is_better = None
    full_state_update = False
    plot_lower_bound = 0.0
    plot_upper_bound = 1.0

    num_joint: Tensor
    num_changed: Tensor
    num_confident: Tensor
    num_all: Tensor
    num_lost: Tensor

    def __init__(
        self,
        score: ScoreName = "joint",
        gamma: float = 0.9,
        temperature: float = 1.0,
        ignore_index: int = IGNORE_INDEX,
        class_dim: int | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        expect_one_of(score, ScoreName, "score")
        expect_confidence(gamma, temperature)
        expect_layout(class_dim, ignore_index)
        self.ignore_index = ignore_index
        self.class_dim = class_dim
        self.score = score
        self.gamma = gamma
        self.temperature = temperature
        for name in ("joint", "changed", "confident", "all", "lost"):
            self.add_state(f"num_{name}", torch.tensor(0), dist_reduce_fx="sum")

    @check_arguments
    def update(self, logits: Tensor, reference: Tensor) -> None:
        """Add predictions under noise.

        Args:
            logits: Logits for the noisy inputs: a single one or one per class, for each sample, token or pixel.
            reference: The classes that count as unchanged, shape (n, ...): predictions without noise, or labels.
        """
        indices = reference if reference.numel() == logits.numel() else reference.long()
        labels = read_labels(logits.shape, indices, self.class_dim, self.ignore_index)
        remedy = "Pass one class per prediction, and set `ignore_index` for unlabeled ones."
        labels = expect_labels(labels, "reference", logits.shape, reference, remedy)
        if labels.class_dim is None:
            warn_if_probabilities(logits, "pass the logits instead")
        probabilities = (labels.logits(logits.detach()) / self.temperature).softmax(dim=1)
        confidences, classes = (each[labels.mask] for each in probabilities.max(dim=1))
        is_confident = confidences > self.gamma
        has_changed = classes != labels.classes[labels.mask]
        self.num_joint += (is_confident & has_changed).sum()
        self.num_changed += has_changed.sum()
        self.num_confident += is_confident.sum()
        self.num_all += len(classes)
        self.num_lost += confidences.isnan().sum()

    def compute(self) -> Tensor:
        """Compute the score; NaN without an update, or where a logit was not finite."""
        if self.num_lost or not self.num_all:
            return torch.tensor(torch.nan, device=self.device)
        if self.score == "conditional":
            return self.num_joint / self.num_changed.clamp(min=1)
        return (self.num_joint if self.score == "joint" else self.num_confident) / self.num_all
