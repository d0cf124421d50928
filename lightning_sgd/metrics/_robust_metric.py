"""The base class of metrics on worst-case inputs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.functional.adversarial.lp_attack import LpAttack, expect_adversary
from lightning_sgd.functional.adversarial.robustness import robust_sums
from lightning_sgd.metrics._scalar_metric import ScalarMetric


class RobustMetric(ScalarMetric):
    """Attack each batch, and accumulate the loss and the number of correct predictions.

    All subclasses have the same state, so that a ``MetricCollection`` attacks once for all of them.

    Args:
        attack: The adversary.
        **kwargs: Additional keyword arguments for ``torchmetrics.Metric``.
    """

    is_differentiable = False
    full_state_update = False
    plot_lower_bound = 0.0

    sums: Tensor

    def __init__(self, attack: LpAttack, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        expect_adversary(attack, "attack")
        self.attack = attack
        self.add_state("sums", torch.zeros(3), dist_reduce_fx="sum")

    def update(self, model: Callable[[Tensor], Tensor], inputs: Tensor, targets: Tensor) -> None:
        """Attack a batch.

        Args:
            model: Maps inputs to outputs; in a ``LightningModule`` that is ``self``.
            inputs: Inputs of shape (n, ...).
            targets: Targets for each sample, token or pixel, shape (n, ...).
        """
        remedy = "In a LightningModule, pass `self`."
        got = Words(f"a {type(model).__name__}")
        expect(callable(model), "model", "a module or a function", got, remedy)
        for name, value in (("inputs", inputs), ("targets", targets)):
            got = Words(f"a {type(value).__name__}")
            expect(isinstance(value, Tensor), name, "a tensor", got, "Unpack the batch first.")
        self.sums = self.sums + robust_sums(self.attack, model, inputs, targets)
