"""Collectives for plug-ins other than strategies. Each is a no-op on a single rank.

All ranks must call them in the same order. Messages are numeric tensors or UTF-8 text, and are never unpickled.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

MAX_BYTES = 2**20
"""Largest message of text that is accepted from another rank: host names and descriptions take a few hundred bytes."""

USE_FSDP2 = (
    "Use FSDP2, `ModelParallelStrategy` with `fully_shard` in `configure_model`, or a strategy that replicates "
    "parameters, such as `ddp`."
)
"""Remedy for errors caused by FSDP1's flattened parameters."""


def gather(tensor: Tensor, num_ranks: int, group: dist.ProcessGroup | None = None) -> Tensor:
    """Gather a tensor of the same shape from every rank, stacked along a new first dimension in order of rank.

    Args:
        tensor: The local tensor.
        num_ranks: Number of ranks.
        group: The process group. Defaults to all ranks.
    """
    if num_ranks == 1:
        return tensor[None]
    # Not by Lightning's `all_gather`, which calls what torch has deprecated.
    # `all_gather` fills buffers as they lie in memory, whatever their strides: both sides must be contiguous.
    parts = [
        torch.empty_like(tensor, memory_format=torch.contiguous_format) for _ in range(num_ranks)
    ]
    dist.all_gather(parts, tensor.contiguous(), group=group)
    return torch.stack(parts)


def gather_numbers(trainer: Trainer, numbers: list[float]) -> list[list[float]]:
    """Gather an equally long list of numbers from every rank, in float64.

    Args:
        trainer: Provides the world size and device.
        numbers: The local values.
    """
    return gather(_numbers(trainer, numbers), trainer.world_size).tolist()


def gather_within(trainer: Trainer, numbers: list[float], seconds: float) -> list[list[float]]:
    """Gather numbers like :func:`gather_numbers`, with a timeout independent of the process group's.

    Args:
        trainer: Provides the world size and device.
        numbers: The local values.
        seconds: How long to wait for the other ranks.

    Raises:
        RuntimeError: If a rank does not join in time.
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
    """Gather a string from every rank.

    Args:
        trainer: Provides the world size and device.
        text: The local string, at most 1 MiB.
    """
    device = trainer.strategy.root_device
    contents = gather_bytes(text.encode(), trainer.world_size, device)
    return [content.decode(errors="replace") for content in contents]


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
        num_ranks: Number of ranks.
        device: Device used by the group's backend.
        group: The process group. Defaults to all ranks.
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
        raise RuntimeError(
            f"Ranks {wrong} announced messages of {[lengths[rank] for rank in wrong]} bytes, above the limit of "
            f"{limit}. Check these ranks for mismatched code or memory corruption."
        )
    # A byte more than the longest, because `frombuffer` refuses an empty buffer.
    padded = bytearray(content.ljust(max(lengths) + 1, b"\0"))
    rows = gather(torch.frombuffer(padded, dtype=torch.uint8).to(device), num_ranks, group)
    return [row[:each].cpu().numpy().tobytes() for row, each in zip(rows, lengths, strict=True)]


def reduce_max(trainer: Trainer, numbers: list[float]) -> list[float]:
    """Return the element-wise maximum across ranks.

    Args:
        trainer: Provides the world size and device.
        numbers: The local values. Must have the same length on every rank.
    """
    if trainer.world_size == 1:
        return numbers
    tensor = _numbers(trainer, numbers)
    dist.all_reduce(tensor, op=dist.ReduceOp.MAX)
    return tensor.tolist()


def reduce_sum(tensor: Tensor, num_ranks: int, group: dist.ProcessGroup | None = None) -> Tensor:
    """Sum a tensor across ranks, in place.

    Args:
        tensor: Must have the same shape on every rank.
        num_ranks: Number of ranks.
        group: The process group. Defaults to all ranks.
    """
    if num_ranks > 1:
        dist.all_reduce(tensor, group=group)
    return tensor


def reduce_mean(tensor: Tensor, num_ranks: int, group: dist.ProcessGroup | None = None) -> Tensor:
    """Average a tensor over the ranks, in place.

    Args:
        tensor: Must have the same shape on every rank.
        num_ranks: Number of ranks.
        group: The process group. Defaults to all ranks.
    """
    return reduce_sum(tensor, num_ranks, group).div_(num_ranks)


def is_sharded(tensor: Tensor) -> bool:
    """Return whether this is a ``DTensor``, as FSDP2 and tensor parallelism make them."""
    # Asked by an attribute, because importing DTensor is slow and not possible in every build of torch.
    return hasattr(tensor, "device_mesh")


class AddsUp(Protocol):
    """The ranks that hold the other parts of a tensor."""

    def add_up(self, values: Tensor) -> Tensor:
        """Sum a vector across these ranks. All must call this, and all get a bitwise identical result."""


class SliceOf(NamedTuple):
    """Description of the full tensor that a plain tensor is a shard of.

    Attributes:
        shape: Shape of the full tensor.
        ranks: Sums per-shard results across ranks.
    """

    shape: torch.Size
    ranks: AddsUp


def declare_slice(tensor: Tensor, shape: torch.Size, ranks: AddsUp) -> None:
    """Mark a tensor as a shard, so that optimizers reduce their norms and sums over the full tensor."""
    # An attribute, because operations of a subclass would cost more than a small step.
    tensor._slice_of = SliceOf(shape, ranks)  # type: ignore[attr-defined]


def slice_of(tensor: Tensor) -> SliceOf | None:
    """Describe the full tensor of a shard. Return ``None`` for an unsharded tensor or a ``DTensor``."""
    return getattr(tensor, "_slice_of", None)


def whole_shape(tensor: Tensor) -> torch.Size:
    """Return the shape of the whole tensor."""
    whole = slice_of(tensor)
    return tensor.shape if whole is None else whole.shape


def is_flattened(tensor: Tensor) -> bool:
    """Return whether this parameter was flattened by FSDP1 or partitioned by DeepSpeed."""
    return bool(getattr(tensor, "_fsdp_flattened", False)) or hasattr(tensor, "ds_id")


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a ``DTensor``, or a plain tensor unchanged."""
    return tensor.to_local() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]  # a DTensor


def first_row(tensor: Tensor) -> int:
    """Return the index of this rank's first row, for a ``DTensor`` that is sharded along dimension 0 only."""
    mesh = tensor.device_mesh  # type: ignore[attr-defined]  # a DTensor
    position: int = sum(mesh.get_coordinate())
    num_shards: int = mesh.size()
    return min(position * -(-len(tensor) // num_shards), len(tensor))


def own_rows(like: Tensor, total: int) -> slice:
    """Return this rank's rows of a tensor with ``total`` rows, if it is sharded as the ``DTensor`` ``like`` is."""
    mesh = like.device_mesh  # type: ignore[attr-defined]  # a DTensor
    position, size = sum(mesh.get_coordinate()), -(-total // mesh.size())
    return slice(min(position * size, total), min((position + 1) * size, total))


def with_rows(rows: Tensor, shape: torch.Size, like: Tensor) -> Tensor:
    """Return a ``DTensor`` that is sharded as ``like`` is, from this rank's :func:`own_rows`; nothing is sent."""
    from torch.distributed.tensor import DTensor

    assert isinstance(like, DTensor)
    stride = torch.empty(shape, device="meta").stride()
    return DTensor.from_local(
        rows.contiguous(), like.device_mesh, like.placements, shape=shape, stride=stride
    )


@dataclass(frozen=True)
class LocalRows:
    """In the state of a strategy, this rank's rows of a tensor that its replica shards in any consecutive parts.

    Attributes:
        local: The rows, possibly none.
        begin: Index of the first one in the full tensor.
        total: Number of rows of the full tensor.
    """

    local: Tensor
    begin: int
    total: int


def rows_of(saved: Tensor | LocalRows, begin: int, count: int) -> Tensor:
    """Return this rank's rows from a checkpoint, which holds either these or the full tensor."""
    return saved.local if isinstance(saved, LocalRows) else saved[begin : begin + count]


def full_tensor(tensor: Tensor) -> Tensor:
    """Gather a ``DTensor``, a collective of its ranks; return any other tensor as it is."""
    whole: Tensor = tensor.full_tensor() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]  # of DTensor
    return whole


def free_gathered_weights(module: nn.Module) -> None:
    """Reshard the parameters that FSDP2 has gathered, so that the module holds the optimizer's tensors again.

    After a forward pass without backward, as in validation, the outermost module keeps whole copies until the next one.
    """
    for part in module.modules():
        if any(kind.__name__ == "FSDPModule" for kind in type(part).__mro__):
            part.reshard()  # type: ignore[operator]  # of a class that is not imported


def refuse_flattened_model(module: nn.Module, name: str) -> None:
    """Raise if the weights of individual layers are not accessible.

    Raises:
        ValueError: If the parameters were flattened by FSDP1 or partitioned by DeepSpeed.
    """
    if any(map(is_flattened, module.parameters())):
        raise ValueError(
            f"Expected `strategy` to keep per-layer parameters for {name}, got one that flattens and shards them. "
            f"{USE_FSDP2}"
        )


def refuse_sharded_model(module: nn.Module, name: str, remedy: str) -> None:
    """Raise if no rank holds the full model.

    Raises:
        ValueError: If parameters are sharded.
    """
    if any(is_sharded(param) or is_flattened(param) for param in module.parameters()):
        raise ValueError(
            f"Expected `strategy` to keep a full model on every rank for {name}, got sharded parameters. {remedy}"
        )


def _numbers(trainer: Trainer, numbers: list[float]) -> Tensor:
    # MPS has no float64.
    device = trainer.strategy.root_device
    dtype = torch.float32 if device.type == "mps" else torch.float64
    return torch.tensor(numbers, dtype=dtype, device=device)
