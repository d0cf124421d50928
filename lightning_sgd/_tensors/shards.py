"""Tensors of which a rank holds only a part: a ``DTensor``, a declared slice, or a flattened parameter."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol
from weakref import ref

import torch
from torch import Tensor, nn

from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._tensors.rendezvous import collective

USE_FSDP2 = (
    "Use FSDP2, `ModelParallelStrategy` with `fully_shard` in `configure_model`, or a strategy that replicates "
    "parameters, such as `ddp`."
)
"""Remedy for errors caused by FSDP1's flattened parameters."""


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
        ranks: Weak reference to the object that sums per-shard results across ranks. That object holds the optimizer,
            which would never be freed if a ``WeakKeyDictionary`` mapped the optimizer to this shard.
    """

    shape: torch.Size
    ranks: ref[AddsUp]


def declare_slice(tensor: Tensor, shape: torch.Size, ranks: AddsUp) -> None:
    """Mark a tensor as a shard, so that optimizers reduce their norms and sums over the full tensor."""
    # An attribute, because operations of a subclass would cost more than a small step.
    tensor._slice_of = SliceOf(shape, ref(ranks))  # type: ignore[attr-defined]  # our own attribute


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
    position = sum(mesh.get_coordinate())
    size = -(-total // mesh.size())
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
    if not is_sharded(tensor):
        return tensor
    with collective():
        return tensor.full_tensor()  # type: ignore[attr-defined, no-any-return]  # of DTensor


@torch.no_grad()
def copy_into(target: Tensor, source: Tensor) -> None:
    """Copy without communication; a ``DTensor`` takes its shard of a full tensor, or of one that is sharded alike."""
    if is_sharded(target) and not is_sharded(source):
        from torch.distributed.tensor import DTensor, distribute_tensor

        assert isinstance(target, DTensor)
        mesh = target.device_mesh
        placements = target.placements
        source = distribute_tensor(source, mesh, placements, src_data_rank=None)
    local_part(target).copy_(local_part(source))


def free_gathered_weights(module: nn.Module) -> None:
    """Reshard the parameters that FSDP2 has gathered, so that the module holds the optimizer's tensors again.

    After a forward pass without backward, as in validation, the outermost module keeps whole copies until the next one.
    """
    for part in filter(is_fsdp_unit, module.modules()):
        part.reshard()  # type: ignore[operator]  # of a class that is not imported


def is_fsdp_unit(module: nn.Module) -> bool:
    """Return whether ``fully_shard`` was called on this module."""
    return any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)


def refuse_flattened_model(module: nn.Module, name: str) -> None:
    """Raise if the weights of individual layers are not accessible."""
    if any(map(is_flattened, module.parameters())):
        raise deliberate(
            ValueError(
                f"Expected `strategy` to keep per-layer parameters for {name}, got one that flattens and shards them. "
                f"{USE_FSDP2}"
            )
        )


def refuse_sharded_model(module: nn.Module, name: str, remedy: str) -> None:
    """Raise if no rank holds the full model."""
    if any(is_sharded(param) or is_flattened(param) for param in module.parameters()):
        raise deliberate(
            ValueError(
                f"Expected `strategy` to keep a full model on every rank for {name}, got sharded parameters. {remedy}"
            )
        )
