"""Clip each worker's gradient before its signs are drawn; clipped signs would only make shorter steps."""

from __future__ import annotations

from collections.abc import Callable

import torch
from lightning.pytorch import Trainer

from lightning_sgd._lightning.patches import require
from lightning_sgd._lightning.plugins import CLIPPING_HOOK, unscales_itself
from lightning_sgd.strategies._core.step import Step
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies._guards.gradient_hooks import user_hooks


class RankHooks:
    """Runs ``on_before_optimizer_step`` and the clipping before the vote, where a rank is one worker."""

    def __init__(self, step: Step) -> None:
        self._step = step

    def run(self, replica: GradientReplica, factor: float) -> float:
        """Call the hooks on the gradient times ``factor``, and return the part of it that is still to be applied."""
        if not unscales_itself(replica.optimizer):  # else hooks expect scaled gradients
            _multiply_gradients(replica, factor)
            factor = 1.0
        self._step.run_hooks_early(replica.optimizer)
        return factor


class MicroBatchClipping:
    """Runs the clipping for each micro-batch, where these are the workers. The other hooks run once per step."""

    def __init__(self, step: Step, trainer: Trainer) -> None:
        self._trainer = trainer
        self._clip: Callable[..., None] | None = None
        if trainer.gradient_clip_val or user_hooks(trainer, ["configure_gradient_clipping"]):
            self._clip = require(trainer.precision_plugin, CLIPPING_HOOK)
            step.patches.wrap(trainer.precision_plugin, CLIPPING_HOOK, lambda *_, **__: None)

    def run(self, replica: GradientReplica, factor: float) -> float:
        """Clip the gradient times ``factor``, and return the part of it that is still to be applied."""
        if self._clip is None:
            return factor
        _multiply_gradients(replica, factor)
        trainer = self._trainer
        self._clip(
            trainer.lightning_module,
            replica.optimizer,
            trainer.gradient_clip_val,
            trainer.gradient_clip_algorithm,
        )
        return 1.0


@torch.no_grad()
def _multiply_gradients(replica: GradientReplica, factor: float) -> None:
    gradients = [param.grad for param in replica.listed if param.grad is not None]
    if gradients and factor != 1.0:
        torch._foreach_mul_(gradients, factor)
