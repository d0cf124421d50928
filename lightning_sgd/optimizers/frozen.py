"""Keep momentum and weight decay from moving a frozen parameter that still has the gradient of an earlier step.

``requires_grad=False`` alone does not make a gradient stale: master weights and evolution strategies assign theirs, and
a GAN may freeze a network between its backward pass and its step. Compiled steps cannot track tensors, and are skipped.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.optimizers.versions import Version

# Not an attribute of the optimizer, which may be anybody's and may be pickled.
_APPLIED: WeakKeyDictionary[Optimizer, dict[Tensor, Version]] = WeakKeyDictionary()


def note_applied_gradients(optimizer: Optimizer) -> None:
    """Record, after a step, the gradients of parameters that are or were trainable."""
    if torch.compiler.is_compiling():
        return
    before = _APPLIED.get(optimizer, {})
    _APPLIED[optimizer] = {
        param: Version(param.grad)
        for group in optimizer.param_groups
        for param in group["params"]
        if param.grad is not None and (param.requires_grad or param in before)
    }


def drop_stale_gradients(optimizer: Optimizer) -> None:
    """Discard, before a step, the gradients of frozen parameters that are unchanged or zeroed since the last one."""
    if torch.compiler.is_compiling():
        return
    for param, applied in _APPLIED.get(optimizer, {}).items():
        if param.requires_grad or param.grad is None or not applied.is_of(param.grad):
            continue
        if param.grad.abs().sum() == 0:  # as `zero_grad(set_to_none=False)` leaves it
            param.grad = None
        elif applied.matches(param.grad):
            param.grad = None
            warn_at_user_line(
                "Discarded the gradient of a frozen parameter, which the previous step has already applied. Clear it "
                "with `optimizer.zero_grad()`."
            )
