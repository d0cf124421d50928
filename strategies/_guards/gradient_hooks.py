"""Find user code that reads or edits gradients, which a strategy may not provide as DDP does."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.nn import Parameter
from torch.overrides import TorchFunctionMode

from lightning_sgd._inputs.validation import LIBRARIES, warn_at_user_line
from lightning_sgd._lightning.namespaces import KNOWN_PACKAGES
from lightning_sgd.optimizers.versions import Version

if TYPE_CHECKING:
    from types import FrameType

BACKWARD_HOOKS = ("backward", "on_after_backward", "optimizer_step")
"""Hooks that can run code after the backward pass, and before the exchange of gradients in the step."""

STEP_HOOKS = ("on_before_optimizer_step", "configure_gradient_clipping")
"""Hooks that run between the exchange of gradients and the update."""


def user_hooks(trainer: Trainer, names: Iterable[str]) -> list[str]:
    """Return which of the hooks the module or a callback implements, as ``Class.hook``."""
    owners = [trainer.lightning_module, *trainer.callbacks]  # type: ignore[attr-defined]  # set by a connector
    # Lightning's defaults go through the precision plugin, and this package's callbacks know the strategies.
    return [
        f"{type(owner).__name__}.{name}"
        for name in names
        for owner in owners
        if (hook := getattr(owner, name, None)) is not None
        and not str(getattr(hook, "__module__", "")).startswith(KNOWN_PACKAGES)
    ]


class GradientReads(TorchFunctionMode):
    """Warns once when user code accesses the ``grad`` of a parameter; involves no device."""

    def __init__(self, message: str) -> None:
        super().__init__()
        self._message: str | None = message

    def watch(self) -> AbstractContextManager[Any]:
        """Return a context in which accesses are noticed; it is free once the warning has been given."""
        return nullcontext() if self._message is None else self

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Run a torch function, which for an attribute is a method of its descriptor."""
        if (
            not torch.compiler.is_compiling()
            and self._message is not None
            and getattr(func, "__self__", None) is Tensor.grad
            and isinstance(args[0], Parameter)
            and _is_called_by_user(sys._getframe().f_back)
        ):
            message, self._message = self._message, None
            warn_at_user_line(message)
        return func(*args, **(kwargs or {}))


def _is_called_by_user(frame: FrameType | None) -> bool:
    """Return whether the innermost caller outside torch and Lightning is not this package, as in its clipping."""
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "lightning_sgd":
            return False
        if package not in LIBRARIES:
            return True
        frame = frame.f_back
    return False


class LocalGradientCheck:
    """Warns about code that gets averaged gradients under DDP, but here runs before they are combined.

    Args:
        moves_gradients: Whether the strategy takes the gradients out of the module after each backward pass.
    """

    def __init__(self, trainer: Trainer, moves_gradients: bool) -> None:
        self._strategy = type(trainer.strategy).__name__
        self._seen: dict[Tensor, Version] = {}
        self._editor: str | None = None  # user code that runs between backward pass and step
        self._in_backward: GradientReads | None = None
        self._in_closure: GradientReads | None = None
        if hooks := user_hooks(trainer, ["on_after_backward"]):
            warn_at_user_line(self._message(f"in {', '.join(hooks)}"))
        elif hooks := user_hooks(trainer, ["backward"]):
            self._in_backward = GradientReads(self._message(f"in {', '.join(hooks)}"))
        if not trainer.lightning_module.automatic_optimization:
            self._editor = "training_step"
        elif hooks := user_hooks(trainer, ["optimizer_step"]):
            self._editor = "optimizer_step"
            if moves_gradients:  # so that no edit leaves a trace
                where = f"and not in `param.grad` in {', '.join(hooks)}"
                self._in_closure = GradientReads(self._message(where))

    def during_backward(self) -> AbstractContextManager[Any]:
        """Return a context that watches an overridden ``LightningModule.backward``."""
        return nullcontext() if self._in_backward is None else self._in_backward.watch()

    def during_closure(self) -> AbstractContextManager[Any]:
        """Return a context that watches the first closure only, because it slows down the forward pass."""
        reads, self._in_closure = self._in_closure, None
        return nullcontext() if reads is None else reads.watch()

    def after_backward(self, params: Iterable[Tensor]) -> None:
        """Note the gradients, if user code can edit them before the step."""
        if self._editor is not None:
            self._seen = {p: Version(p.grad) for p in params if p.grad is not None}

    def before_step(self, params: Iterable[Tensor]) -> None:
        """Warn once if any of these gradients was modified or replaced since the backward pass."""
        if self._editor is None:
            return
        seen = [(param.grad, self._seen.pop(param)) for param in params if param in self._seen]
        if any(grad is not None and not version.matches(grad) for grad, version in seen):
            editor, self._editor = self._editor, None
            warn_at_user_line(self._message(f"where `{editor}` modifies them"))

    def _message(self, where: str) -> str:
        return (
            f"Gradients are still local to each worker {where}: unlike DDP, {self._strategy} combines them in the "
            "optimizer step. To clip or log the combined gradient, use `on_before_optimizer_step`."
        )

    def __getstate__(self) -> dict[str, object]:
        """Leave out the weak references, which cannot be pickled."""
        return {**vars(self), "_seen": {}}
