"""Keep frozen parameters out of an optimizer step."""

from __future__ import annotations

import torch
from torch.nn import Parameter
from torch.optim import Optimizer

from lightning_sgd._validation import warn_at_user_line


def drop_frozen_gradients(optimizer: Optimizer) -> None:
    """Discard stale gradients of frozen parameters, which momentum and weight decay would otherwise keep moving."""
    for group in optimizer.param_groups:
        for param in group["params"]:
            # A plain tensor, such as a float32 master weight, gets its gradient by assignment and is not frozen.
            if param.requires_grad or param.grad is None or not isinstance(param, Parameter):
                continue
            grad, param.grad = param.grad, None
            # Zeros are what `zero_grad(set_to_none=False)` leaves, so nothing is lost.
            if not torch.compiler.is_compiling() and grad.abs().sum() != 0:
                warn_at_user_line(
                    "Discarded the gradient of a frozen parameter. To apply it, keep `requires_grad=True` until "
                    "after the optimizer step."
                )
