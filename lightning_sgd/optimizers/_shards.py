"""Helpers for sharded parameters.

A shard is a ``DTensor``, as created by FSDP2 and tensor parallelism, or a slice declared by a strategy.

Element-wise updates run on the local shards. Per-layer norms are computed by summing the local sums of squares in one
collective.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd._tensors.shards import AddsUp, is_sharded, local_part, slice_of
from lightning_sgd.functional.optim.kernels import squared_norms

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_PLAIN = frozenset({Tensor, torch.nn.Parameter})


class MeshDims(NamedTuple):
    """A device mesh and the mesh dimensions along which a tensor is sharded."""

    mesh: DeviceMesh
    dims: tuple[int, ...]

    def add_up(self, values: Tensor) -> Tensor:
        """Add up a vector over the ranks that hold the other parts, in place."""
        for dim in self.dims:
            dist.all_reduce(values, group=self.mesh.get_group(dim))
        return values


def local_parts(tensors: list[Tensor]) -> list[Tensor]:
    """Return the local part of each ``DTensor``, which shares its memory, and every other tensor as it is.

    A part is empty where dimension 0 is shorter than the number of ranks.
    """
    # By type, in one go: this runs in every step for thousands of tensors, nearly always plain ones.
    if _PLAIN.issuperset(map(type, tensors)):
        return tensors
    return [local_part(tensor) for tensor in tensors]


def local_gradients(params: list[Tensor]) -> list[Tensor]:
    """Return the local parts of the gradients, placed as their parameters are; every parameter has one."""
    grads: list[Any] = [param.grad for param in params]
    if _PLAIN.issuperset(map(type, grads)):
        return grads
    # Tensor parallelism may leave sums that are not added up yet, where the parameter is whole on every rank.
    pairs = zip(params, grads, strict=True)
    return [local_part(_placed_like(grad, param)) for param, grad in pairs]


def local_rows(rows: Tensor, param: Tensor) -> Tensor:
    """Return the part of rows that belongs to the local part of a parameter.

    Args:
        rows: Tensor of shape ``(n, *param.shape)``, full or sharded.
    """
    if is_sharded(param) and not is_sharded(rows):
        from torch.distributed.tensor import distribute_tensor

        sharded: Any = param
        rows = distribute_tensor(
            rows, sharded.device_mesh, _placements_of_rows(param), src_data_rank=None
        )
    return local_part(rows)


def declare_rows(rows: Tensor, param: Tensor) -> Tensor:
    """Declare rows that belong to the local part of a parameter as the local part of a ``DTensor`` of rows.

    Checkpoints of torch then know where they belong.

    Args:
        rows: Tensor of shape ``(n, *local_shape)``.
        param: The parameter; where it is whole the rows are returned as they are.
    """
    if not is_sharded(param):
        return rows
    from torch.distributed.tensor import DTensor

    sharded: Any = param
    # Uneven parts tell nothing of the whole.
    shape = torch.Size((len(rows), *param.shape))
    stride = torch.empty(shape, device="meta").stride()
    declared: Tensor = DTensor.from_local(
        rows,
        sharded.device_mesh,
        _placements_of_rows(param),
        run_check=False,
        shape=shape,
        stride=stride,
    )
    return declared


def _placements_of_rows(param: Any) -> list[Any]:
    from torch.distributed.tensor import Shard

    return [Shard(each.dim + 1) if each.is_shard() else each for each in param.placements]


def placed_like(tensor: Tensor, param: Tensor) -> Tensor:
    """Shard a full tensor like ``param``. No-op if it is already sharded or ``param`` is not."""
    if not is_sharded(param) or is_sharded(tensor):
        return tensor
    from torch.distributed.tensor import distribute_tensor

    sharded: Any = param
    # Without a source rank nothing is sent: every rank has the whole tensor and takes its part.
    return distribute_tensor(tensor, sharded.device_mesh, sharded.placements, src_data_rank=None)


def global_squared_norms(params: Iterable[Tensor], dtypes: Iterable[torch.dtype]) -> list[Tensor]:
    """Compute the squared norm of each full gradient, reducing over shards.

    One all-reduce for each dimension of each mesh, however many tensors there are: one under FSDP2. All ranks must come
    here with the same parameters.

    Returns:
        Scalar tensors, bitwise identical on all ranks.
    """
    owners = list(params)
    types = list(dtypes)
    grads = local_gradients(owners)
    squares: list[Tensor] = [torch.empty(0)] * len(owners)
    kinds: dict[tuple[torch.device, torch.dtype], list[int]] = {}
    for index, grad in enumerate(grads):
        kinds.setdefault((grad.device, grad.dtype), []).append(index)
    for places in kinds.values():
        found = squared_norms([grads[i] for i in places], types[places[0]]).unbind()
        for place, value in zip(places, found, strict=True):
            squares[place] = value
    return sum_over_shards(squares, map(bucket_of, owners))


def sum_over_shards(values: list[Tensor], buckets: Iterable[AddsUp | None]) -> list[Tensor]:
    """Add up over the ranks what each has computed from its parts, by one collective for each kind of placement.

    All ranks must come here with as many values of the same shapes, in the same order.

    Args:
        buckets: Where the parts behind each lie, see :func:`bucket_of`; a value without a bucket stays.
    """
    sums = list(values)
    places_of: dict[AddsUp, list[int]] = {}
    for index, bucket in enumerate(buckets):
        if bucket is not None:
            places_of.setdefault(bucket, []).append(index)
    # The order of the buckets is that of the values, which is the same on every rank.
    for bucket, places in places_of.items():
        total = bucket.add_up(torch.cat([values[i].flatten() for i in places]))
        parts = total.split([values[i].numel() for i in places])
        for place, part in zip(places, parts, strict=True):
            sums[place] = part.view_as(values[place]).to(values[place].dtype)
    return sums


def is_any_cut(params: Sequence[Tensor]) -> bool:
    """Return whether any of these parameters is sharded."""
    # A strategy cuts all parameters or none, so that one tells.
    return bool(params) and (slice_of(params[0]) is not None or any(map(is_sharded, params)))


def bucket_of(param: Tensor) -> AddsUp | None:
    """Return the ranks across which a parameter is sharded, or ``None`` if it is not."""
    if (whole := slice_of(param)) is not None:
        ranks = whole.ranks()
        assert ranks is not None  # an optimizer lists slices only while their replica is in use
        return ranks
    if not is_sharded(param):
        return None
    sharded: Any = param
    placements = enumerate(sharded.placements)
    # With a second dimension of copies, as in hybrid sharding, a sum over all ranks would count them all.
    dims = tuple(dim for dim, placement in placements if not placement.is_replicate())
    return MeshDims(sharded.device_mesh, dims) if dims else None


def _placed_like(grad: Any, param: Any) -> Tensor:
    if is_sharded(grad) and is_sharded(param) and grad.placements != param.placements:
        grad = grad.redistribute(param.device_mesh, param.placements)
    placed: Tensor = grad
    return placed
