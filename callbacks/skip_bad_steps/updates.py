"""Leave out the update of an optimizer step, and nothing else of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.plugins import AFTER_CLOSURE_HOOK
from lightning_sgd.optimizers.overrides import restore


class _Skipped(BaseException):
    """Unwinds an optimizer from its closure; no ``except Exception`` may hold it up."""


def step_unless_bad(
    trainer: Trainer,
    step: Callable[..., Any],
    optimizer: Optimizer,
    closure: Callable[[], Any],
    is_bad: Callable[[Optimizer], bool],
) -> Any:
    """Call the precision plugin's ``step`` with a closure, and leave it before the update if the gradient is bad.

    Without gradients, an optimizer could still count the step or move the weights. The hooks and the clipping run in
    every step, as under a GradScaler: they may communicate with replicas that do not skip it.
    """
    version = _version(optimizer)
    outputs: list[Any] = []
    patches = Patches()

    def judged_closure() -> Any:
        if outputs:  # a later point of a line search
            return closure()
        _expect_unmoved(optimizer, version)
        outputs.append(closure())
        if is_bad(optimizer):
            patches.wrap(trainer.precision_plugin, AFTER_CLOSURE_HOOK, _leave_after)
        return outputs[0]

    try:
        with patches:
            return step(closure=judged_closure)
    except _Skipped:
        restore(optimizer, keeps_writes=True)  # in place of the optimizer's post-hooks
        if (scaler := active_scaler(trainer)) is not None:
            scaler.update(scaler.get_scale())  # ends its step, and keeps the scale
        return outputs[0]


def _leave_after(hooks: Callable[..., None], *args: Any) -> None:
    hooks(*args)
    raise _Skipped


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return all parameters of an optimizer."""
    return [param for group in optimizer.param_groups for param in group["params"]]


def active_scaler(trainer: Trainer) -> torch.amp.GradScaler | None:
    """Return the GradScaler, if losses are scaled."""
    scaler: torch.amp.GradScaler | None = getattr(trainer.precision_plugin, "scaler", None)
    return scaler if scaler is not None and scaler.is_enabled() else None


@torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
def _version(optimizer: Optimizer) -> int:
    """Return a number that an edit of the weights raises; that of the first trainable one stands for all."""
    params = (param for group in optimizer.param_groups for param in group["params"])
    return next((param._version for param in params if param.requires_grad), 0)


def _expect_unmoved(optimizer: Optimizer, version: int) -> None:
    expect(
        _version(optimizer) == version,
        "optimizer",
        "one that calls its closure before it moves the weights, with SkipBadSteps",
        Words(type(optimizer).__name__),
        "That move could not be undone. Let its `step` begin with the closure, or remove the callback.",
    )


def reject_direct_step(trainer: Trainer, optimizer: Optimizer) -> None:
    """Raise before a step outside of Lightning's, if it has parameter groups of the Trainer's optimizers."""
    groups = {id(group) for each in trainer.optimizers for group in each.param_groups}
    expect(
        groups.isdisjoint(map(id, optimizer.param_groups)),
        "optimizer.step",
        "called through Lightning, with SkipBadSteps",
        Words(f"a direct step of {type(optimizer).__name__}"),
        "Call `step` of what `self.optimizers()` returns, without `use_pl_optimizer=False`.",
    )
