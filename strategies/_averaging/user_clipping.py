"""Move the user's own gradient clipping behind the drift correction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import GradClipAlgorithmType

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.optimizers._versions import Version
from lightning_sgd.strategies._guards.gradient_hooks import user_hooks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from torch import Tensor

    from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class UserClipping:
    """Defers ``clip_gradients`` calls between backward pass and step, and warns of other edits there.

    Corrections of gradients that are clipped already only balance the clipped gradients, which leaves the drift.
    """

    def __init__(self) -> None:
        self._patches = Patches()
        self.detach()

    def attach(
        self, trainer: Trainer, replicas: Sequence[OptimizerParameters], warmup_steps: int
    ) -> None:
        """Watch a run, if user code can run between its backward passes and steps."""
        self.detach()
        hooks = user_hooks(trainer, ["on_after_backward", "optimizer_step"])
        if trainer.lightning_module.automatic_optimization and not hooks:
            return
        plugin, self._replicas, self._warmup_steps = (
            trainer.precision_plugin,
            replicas,
            warmup_steps,
        )
        self._warns = trainer.is_global_zero
        self._patches.wrap(plugin, "pre_backward", self._before_backward)
        self._patches.wrap(plugin, "post_backward", self._after_backward)
        if getattr(plugin, "scaler", None) is None:  # else the threshold is one of scaled gradients
            self._patches.wrap(plugin, "clip_gradients", self._clip)

    def detach(self) -> None:
        """Restore the methods of the precision plugin."""
        self._patches.remove()
        self._replicas, self._warmup_steps, self._warns = (), 0, False
        # By replica, from a backward pass to the step.
        self._versions: dict[OptimizerParameters, dict[Tensor, Version]] = {}
        self._deferred: dict[OptimizerParameters, partial[None]] = {}

    def take(self, replica: OptimizerParameters) -> tuple[float, GradClipAlgorithmType] | None:
        """Return the threshold and algorithm that this step must apply after the correction, if any."""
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
        return None if clip is None else clip.args[1:]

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
