"""Check the schedulers' assumption of plain SGD, without momentum or preconditioning."""

from __future__ import annotations

from collections.abc import Iterator

from torch.optim import SGD, Optimizer


def differences_from_plain_sgd(optimizer: Optimizer) -> Iterator[str]:
    """Yield a warning message if the optimizer's update is not the learning rate times the gradient."""
    if not isinstance(optimizer, SGD):
        yield (
            f"This schedule assumes plain SGD, got {type(optimizer).__name__}; use torch.optim.SGD without momentum."
        )
    elif any(group["momentum"] for group in optimizer.param_groups):
        yield "This schedule assumes SGD without momentum; set `momentum` to 0."
