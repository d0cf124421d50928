"""Tell from the weights whether training has diverged."""

from __future__ import annotations

from torch import nn
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.shards import full_tensor, local_part


def has_diverged(module: nn.Module, *, is_local: bool = False) -> bool:
    """Return whether a trainable weight is not finite; a collective if weights are sharded, unless ``is_local``."""
    weights = (p for p in module.parameters() if p.requires_grad)
    if is_local:
        return not all(local_part(p.detach()).isfinite().all() for p in weights)
    return not all(full_tensor(p.isfinite().all()) for p in weights)


def has_nan_weights(module: nn.Module) -> bool:
    """Return whether this rank has a trainable weight that is NaN, which unlike infinity is never meant."""
    weights = (p for p in module.parameters() if p.requires_grad and not is_lazy(p))
    # A reduction needs no memory, whose lack may have ended the run.
    return any(local_part(p.detach()).norm(1).isnan() for p in weights)
