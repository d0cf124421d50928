"""Warn if a checkpoint for a URL or a custom ``CheckpointIO`` will not fit in the memory of rank 0."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_sgd._system.memory import available_bytes

COPIES = 2
"""Rank 0 holds the gathered tensors, and Lightning serializes them in memory before it writes."""


def warn_unless_it_fits(
    module: nn.Module, optimizers: Sequence[Optimizer], num_copies: int, num_vectors: int
) -> None:
    """Estimate the size of a single file before the optimizers have any state, and warn if it is too large.

    Args:
        num_copies: Number of replicas that have weights and optimizer states of their own.
        num_vectors: Further copies of the trainable parameters in the state of the strategy, over all ranks.
    """
    size = _bytes([*module.parameters(), *module.buffers()])
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        num_moments = 2 if "betas" in group else int(bool(group.get("momentum", True)))
        trainable = _bytes(param for param in group["params"] if param.requires_grad)
        size += trainable * (num_copies + max(num_copies, 1) * num_moments + num_vectors)
    available = available_bytes()
    if available is not None and COPIES * size > available:
        rank_zero_warn(
            "Saving to a URL or with a custom or asynchronous `CheckpointIO` gathers the state of all ranks in the "
            f"memory of rank 0: about {COPIES * size / 1e9:.3g} GB or more, but {available / 1e9:.3g} GB are "
            "available. Save to a local path with the default `CheckpointIO`, which streams the file."
        )


def _bytes(tensors: Iterable[Tensor]) -> int:
    # By `numel`, which counts all shards of a DTensor.
    return sum(x.numel() * x.element_size() for x in tensors if not is_lazy(x))
