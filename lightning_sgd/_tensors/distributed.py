"""Collectives for plug-ins other than strategies. Each is a no-op on a single rank.

All ranks must call them in the same order. Messages are numeric tensors or UTF-8 text, and are never unpickled.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._tensors.rendezvous import collective

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

MAX_BYTES = 2**20
"""Largest message of text that is accepted from another rank: host names and descriptions take a few hundred bytes."""


def gather(tensor: Tensor, num_ranks: int, group: dist.ProcessGroup | None = None) -> Tensor:
    """Gather a tensor of the same shape from every rank, stacked along a new first dimension in order of rank."""
    if num_ranks == 1:
        return tensor[None]
    # Not by Lightning's `all_gather`, which calls what torch has deprecated.
    # `all_gather` fills buffers as they lie in memory, whatever their strides: both sides must be contiguous.
    parts = [
        torch.empty_like(tensor, memory_format=torch.contiguous_format) for _ in range(num_ranks)
    ]
    tensor = tensor.contiguous()
    with collective():
        dist.all_gather(parts, tensor, group=group)
    return torch.stack(parts)


def gather_numbers(trainer: Trainer, numbers: list[float]) -> list[list[float]]:
    """Gather an equally long list of numbers from every rank, in float64."""
    return gather(_numbers(trainer, numbers), trainer.world_size).tolist()


def gather_within(trainer: Trainer, numbers: list[float], seconds: float) -> list[list[float]]:
    """Gather numbers like :func:`gather_numbers`, with a timeout independent of the process group's.

    Args:
        seconds: How long to wait for the other ranks.
    """
    own = _numbers(trainer, numbers)
    if trainer.world_size == 1:
        return [own.tolist()]
    parts = [torch.empty_like(own) for _ in range(trainer.world_size)]
    work = dist.all_gather(parts, own, async_op=True)
    end = time.monotonic() + seconds
    # Asked, because the backends understand a time limit of `wait` differently.
    while not work.is_completed():
        if time.monotonic() > end:
            raise RuntimeError(
                f"Rank {trainer.global_rank} waited {seconds:g} s for the others to begin training. Check their "
                "logs, and make sure that all ranks use the same callbacks."
            )
        time.sleep(1e-3)
    work.wait()
    return torch.stack(parts).tolist()


def gather_texts(trainer: Trainer, text: str) -> list[str]:
    """Gather a string from every rank; it may be a path that is not UTF-8."""
    device = trainer.strategy.root_device
    contents = gather_bytes(text.encode(errors="surrogateescape"), trainer.world_size, device)
    return [content.decode(errors="surrogateescape") for content in contents]


def gather_bytes(
    content: bytes,
    num_ranks: int,
    device: torch.device,
    *,
    group: dist.ProcessGroup | None = None,
    limit: int = MAX_BYTES,
) -> list[bytes]:
    """Gather a short byte string from every rank.

    Args:
        content: The local bytes.
        limit: Maximum accepted length, so that a corrupt length from a peer cannot exhaust memory.

    Raises:
        RuntimeError: If a rank's content is longer than ``limit``; on every rank.
    """
    if num_ranks == 1:
        return [content]
    # Two collectives, because a gather needs equal sizes: first the lengths, then the padded bytes.
    length = torch.tensor([len(content)], device=device)
    lengths = [int(each) for each in gather(length, num_ranks, group)]
    wrong = [rank for rank, each in enumerate(lengths) if not 0 <= each <= limit]
    if wrong:
        raise deliberate(
            RuntimeError(
                f"Ranks {wrong} announced messages of {[lengths[rank] for rank in wrong]} bytes, above the limit of "
                f"{limit}. Check these ranks for mismatched code or memory corruption."
            )
        )
    # A byte more than the longest, because `frombuffer` refuses an empty buffer.
    padded = bytearray(content.ljust(max(lengths) + 1, b"\0"))
    rows = gather(torch.frombuffer(padded, dtype=torch.uint8).to(device), num_ranks, group)
    return [row[:each].cpu().numpy().tobytes() for row, each in zip(rows, lengths, strict=True)]


def reduce_max(trainer: Trainer, numbers: list[float]) -> list[float]:
    """Return the element-wise maximum across ranks.

    Args:
        numbers: The local values. Must have the same length on every rank.
    """
    if trainer.world_size == 1:
        return numbers
    tensor = _numbers(trainer, numbers)
    with collective():
        dist.all_reduce(tensor, op=dist.ReduceOp.MAX)
    return tensor.tolist()


def reduce_sum(tensor: Tensor, num_ranks: int, group: dist.ProcessGroup | None = None) -> Tensor:
    """Sum a tensor across ranks, in place.

    Args:
        tensor: Must have the same shape on every rank.
    """
    if num_ranks > 1:
        with collective():
            dist.all_reduce(tensor, group=group)
    return tensor


def reduce_mean(tensor: Tensor, num_ranks: int, group: dist.ProcessGroup | None = None) -> Tensor:
    """Average a tensor over the ranks, in place.

    Args:
        tensor: Must have the same shape on every rank.
    """
    return reduce_sum(tensor, num_ranks, group).div_(num_ranks)


def _numbers(trainer: Trainer, numbers: list[float]) -> Tensor:
    # MPS has no float64.
    device = trainer.strategy.root_device
    dtype = torch.float32 if device.type == "mps" else torch.float64
    return torch.tensor(numbers, dtype=dtype, device=device)
