"""Move the user's own gradient clipping behind the drift correction."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import GradClipAlgorithmType

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.optimizers._versions import Version
from lightning_sgd.strategies._core.step import Phase, Step
from lightning_sgd.strategies._guards.gradient_hooks import user_hooks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from torch import Tensor

    from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class UserClipping:
    """Defers ``clip_gradients`` calls between backward pass and step, and warns of other edits there.

    Corrections of gradients that are clipped already only balance the clipped gradients, which leaves the drift.

    Attributes:
        limit: The threshold and algorithm that this step applies after the correction, if any.
    """

    limit: tuple[float, GradClipAlgorithmType] | None = None

    def __init__(self, step: Step, trainer: Trainer, warmup_steps: int) -> None:
        hooks = user_hooks(trainer, ["on_after_backward", "optimizer_step"])
        if trainer.lightning_module.automatic_optimization and not hooks:
            return  # no user code runs between the backward pass and the step
        self._replicas, self._warmup_steps = step.method.replicas, warmup_steps
        self._plugin, self._warns = trainer.precision_plugin, trainer.is_global_zero
        # By replica, from a backward pass to the step.
        self._versions: dict[OptimizerParameters, dict[Tensor, Version]] = {}
        self._deferred: dict[OptimizerParameters, partial[None]] = {}
        step.join(Phase.GRADIENTS_READY, self._take)
        step.join(Phase.BEFORE_HOOKS, self._apply)
        step.patches.wrap(self._plugin, "pre_backward", self._before_backward)
        step.patches.wrap(self._plugin, "post_backward", self._after_backward)
        if getattr(self._plugin, "scaler", None) is None:  # else it clips scaled gradients
            step.patches.wrap(self._plugin, "clip_gradients", self._clip)

    def _take(self, replica: OptimizerParameters) -> None:
        versions = self._versions.pop(replica, {})
        if self._warns and any(
            x.grad is not None and not v.matches(x.grad) for x, v in versions.items()
        ):
            self._warns = False
            warn_at_user_line(
                "Gradients are modified before the drift correction is added. If that is clipping, it cancels the "
                "correction: clip with `self.clip_gradients`, or in `on_before_optimizer_step`."
            )
        clip = self._deferred.pop(replica, None)
        self.limit = None if clip is None else clip.args[1:]

    def _apply(self, replica: OptimizerParameters) -> None:
        if self.limit is not None:
            self._plugin.clip_gradients(replica.optimizer, *self.limit)

    def _before_backward(self, original: Callable[..., Any], *args: Any) -> Any:
        # What is clipped before it is complete cannot wait for the correction.
        while self._deferred:
            self._deferred.popitem()[1]()
        return original(*args)

    def _after_backward(self, original: Callable[..., Any], *args: Any) -> Any:
        for replica in self._replicas:
            if replica.num_steps >= self._warmup_steps:
                self._versions[replica] = {
                    x: Version(x.grad) for x in replica.tensors if x.grad is not None
                }
        return original(*args)  # calls `on_after_backward`

    def _clip(
        self,
        original: Callable[..., None],
        optimizer: Any,
        clip_val: float = 0.0,
        gradient_clip_algorithm: GradClipAlgorithmType = GradClipAlgorithmType.NORM,
    ) -> None:
        clip = partial(original, optimizer, clip_val, gradient_clip_algorithm)
        inner = getattr(optimizer, "optimizer", None)  # of a LightningOptimizer
        replica = next((x for x in self._versions if x.optimizer in (optimizer, inner)), None)
        if replica is None or replica in self._deferred or clip_val <= 0:
            clip()
        else:
            self._deferred[replica] = clip
