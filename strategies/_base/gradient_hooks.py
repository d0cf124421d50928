"""Find user code that reads or edits gradients, which a strategy may not provide as DDP does."""

from __future__ import annotations

from collections.abc import Iterable

from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._validation import warn_at_user_line
from lightning_sgd.optimizers._versions import Version

STEP_HOOKS = ("on_before_optimizer_step", "configure_gradient_clipping")
"""Hooks that run between the exchange of gradients and the update."""

# Lightning's defaults go through the precision plugin, and this package's callbacks know the strategies.
_KNOWN_PACKAGES = ("lightning.", "lightning_sgd.")


def user_hooks(trainer: Trainer, names: Iterable[str]) -> list[str]:
    """Return which of the hooks the module or a callback implements, as ``Class.hook``."""
    owners = [trainer.lightning_module, *trainer.callbacks]  # type: ignore[attr-defined]  # set by a connector
    return [
        f"{type(owner).__name__}.{name}"
        for name in names
        for owner in owners
        if (hook := getattr(owner, name, None)) is not None
        and not str(getattr(hook, "__module__", "")).startswith(_KNOWN_PACKAGES)
    ]


class LocalGradientCheck:
    """Warns about code that gets averaged gradients under DDP, but here runs before they are combined."""

    def __init__(self, trainer: Trainer) -> None:
        self._strategy = type(trainer.strategy).__name__
        self._is_watching = not trainer.lightning_module.automatic_optimization
        self._seen: dict[Tensor, Version] = {}
        if hooks := user_hooks(trainer, ["on_after_backward"]):
            self._warn(f"in {', '.join(hooks)}")

    def after_backward(self, params: Iterable[Tensor]) -> None:
        """Note the gradients, which ``training_step`` can edit under manual optimization."""
        if self._is_watching:
            self._seen = {p: Version(p.grad) for p in params if p.grad is not None}

    def before_step(self, params: Iterable[Tensor]) -> None:
        """Warn once if any of these gradients was modified or replaced since the backward pass."""
        if not self._is_watching:
            return
        seen = [(param.grad, self._seen.pop(param)) for param in params if param in self._seen]
        if any(grad is not None and not version.matches(grad) for grad, version in seen):
            self._is_watching = False
            self._warn("where `training_step` modifies them")

    def _warn(self, where: str) -> None:
        warn_at_user_line(
            f"Gradients are still local to each worker {where}: unlike DDP, {self._strategy} combines them in the "
            "optimizer step. To clip or log the combined gradient, use `on_before_optimizer_step`."
        )

    def __getstate__(self) -> dict[str, object]:
        """Leave out the weak references, which cannot be pickled."""
        return {**vars(self), "_seen": {}}
