"""Find user code that reads or edits gradients, which a strategy may not provide as DDP does."""

from __future__ import annotations

import weakref
from collections.abc import Iterable

from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._validation import warn_at_user_line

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


def warn_of_local_gradients(where: str, strategy: str) -> None:
    """Warn that code which gets averaged gradients under DDP runs before they are combined."""
    warn_at_user_line(
        f"Gradients are still local to each worker {where}: unlike DDP, {strategy} combines them in the optimizer "
        "step. To clip or log the combined gradient, use `on_before_optimizer_step`."
    )


class GradientVersions:
    """Detects edits of gradients by their version counters, without reading them or keeping them alive."""

    def __init__(self) -> None:
        self._seen: dict[Tensor, tuple[weakref.ref[Tensor], int]] = {}

    def record(self, params: Iterable[Tensor]) -> None:
        """Note the current gradients."""
        self._seen = {
            p: (weakref.ref(p.grad), p.grad._version) for p in params if p.grad is not None
        }

    def pop_edited(self, params: Iterable[Tensor]) -> bool:
        """Return whether any of these gradients was modified or replaced since :meth:`record`, and forget them."""
        seen = [(param.grad, *self._seen.pop(param)) for param in params if param in self._seen]
        return any(
            grad is not None and (grad is not before() or grad._version != version)
            for grad, before, version in seen
        )

    def __getstate__(self) -> dict[str, object]:
        """Leave out the weak references, which cannot be pickled."""
        return {"_seen": {}}
