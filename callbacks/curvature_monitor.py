"""Monitor what mL-BFGS finds of the curvature of the loss."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import ClassVar

from lightning.pytorch import LightningModule, Trainer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.message import MessageLike
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.callbacks._monitoring.messages import not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.optimizers.ml_bfgs.block import CurvatureStats
from lightning_sgd.optimizers.ml_bfgs.ml_bfgs import MLBFGS


@check_arguments
class CurvatureMonitor(Monitor):
    """Log the curvature pairs of ``MLBFGS``, and how its directions differ from the gradient.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``ml_bfgs/curvature``
          - curvature of the last pair before damping [μ], in units of ``curvature_scale``; the mean over blocks
        * - ``ml_bfgs/damped_curvature``
          - the same after damping, between ``sigma_low`` and ``sigma_high``
        * - ``ml_bfgs/negative_pairs``
          - fraction of all pairs so far that had negative curvature: noise, or a loss that is not convex
        * - ``ml_bfgs/skipped_pairs``
          - fraction of all pairs so far that did not enter the history
        * - ``ml_bfgs/norm_ratio``
          - norm of the last update direction, relative to the gradient norm
        * - ``ml_bfgs/cosine``
          - cosine between the update direction and the gradient; 1 when the method acts as SGD

    Values are NaN before the first pair, and with other optimizers. With several optimizers, the first ``MLBFGS`` is
    monitored.

    Cost: one pass over the last direction at each measurement.

    Args:
        every_n_steps: Interval in optimizer steps; by default 50, or a quarter of the run if that is shorter.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures in full at every interval.

    Raises:
        ValueError: If an argument is out of range, or both intervals are given.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[CurvatureMonitor(every_n_steps=100)], logger=False)
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "ml_bfgs/curvature",
        "ml_bfgs/damped_curvature",
        "ml_bfgs/negative_pairs",
        "ml_bfgs/skipped_pairs",
        "ml_bfgs/norm_ratio",
        "ml_bfgs/cosine",
    )
    _measures_weights = False
    _default_every_n_steps = 50
    _saves_measurements = False

    def __init__(
        self,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.01,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Read the optimizer's curvature statistics."""
        stats = _stats(trainer)
        if stats is None:
            return dict.fromkeys(self.metric_keys, math.nan)
        num_pairs = stats.num_pairs or math.nan
        values = (
            stats.measured,
            stats.damped,
            stats.num_negative / num_pairs,
            stats.num_skipped / num_pairs,
            stats.norm_ratio,
            stats.cosine,
        )
        return dict(zip(self.metric_keys, values, strict=True))

    def idle_reason(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return that no optimizer is MLBFGS, if none is."""
        if _optimizer(trainer) is not None:
            return ""
        names = ", ".join(type(optimizer).__name__ for optimizer in trainer.optimizers)
        return f"nothing to measure with {names or 'no optimizer'}; use MLBFGS."

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Describe what is measured."""
        optimizer = _optimizer(trainer)
        if optimizer is None:
            return self.idle_reason(trainer, pl_module)
        first = min(2 * group["curvature_every_n_steps"] for group in optimizer.param_groups)
        return f"curvature pairs and directions of MLBFGS, whose first pair comes with step {first}"

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return how many pairs were found and used."""
        stats = _stats(trainer)
        if stats is None:
            return [not_measured("no MLBFGS step was taken.")]
        if not stats.num_pairs:
            summary = "training ended before the first pair of curvature vectors, so MLBFGS acted as SGD with momentum."
            return [not_measured(summary, action="Set a smaller `curvature_every_n_steps`.")]
        found = f"{stats.num_pairs} pairs, {stats.num_negative} of negative curvature, {stats.num_skipped} skipped"
        if math.isnan(stats.norm_ratio):  # the last step had no direction of its own
            return [result(f"{found}.")]
        length = f"the last direction was {stats.norm_ratio:.3g} times as long as the gradient"
        return [result(f"{found}; {length}.")]

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if any(map(is_sharded, pl_module.parameters())):  # their statistics take a collective
            return []
        return super()._interpret_so_far(trainer, pl_module)


def _optimizer(trainer: Trainer) -> MLBFGS | None:
    return next((each for each in trainer.optimizers if isinstance(each, MLBFGS)), None)


def _stats(trainer: Trainer) -> CurvatureStats | None:
    optimizer = _optimizer(trainer)
    return None if optimizer is None else optimizer.curvature_stats()
