"""What the optimizers of a run do in a step, as far as gradient descent can say it."""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer

from lightning_sgd.functional.tangent_kernel.error_curve import DescentStep


def descent_step(
    trainer: Trainer, pl_module: LightningModule, lr: float | None
) -> tuple[DescentStep | None, dict[str, float]]:
    """Return the step of the optimizers, and by name of the parameter its size relative to the largest one.

    Args:
        trainer: With its optimizers.
        pl_module: Whose parameters they train.
        lr: A learning rate of plain gradient descent that counts instead; ``None`` for that of the optimizers.

    Returns:
        No step where an optimizer is another than SGD: its step is not along the gradient.
    """
    if lr is not None:
        return DescentStep(lr), {}
    if not all(type(optimizer) is torch.optim.SGD for optimizer in trainer.optimizers):
        return None, {}
    groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
    largest = max(groups, key=_size)
    sizes = {param: _size(group) for group in groups for param in group["params"]}
    step = DescentStep(_size(largest), largest["momentum"], largest["nesterov"])
    if step.lr == 0:
        return step, {}
    # Parameters that no optimizer has stay as they are.
    named = pl_module.named_parameters()
    relative = {name: sizes.get(param, 0.0) / step.lr for name, param in named}
    return step, {name: size for name, size in relative.items() if size != 1}


def _size(group: dict[str, Any]) -> float:
    """Return the learning rate of a group; a tensor where the optimizer is compiled."""
    # Dampening has an effect with momentum only.
    share = 1 - group["dampening"] if group["momentum"] else 1
    return float(group["lr"]) * share
