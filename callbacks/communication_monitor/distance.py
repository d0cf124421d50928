"""Measure how far apart the models of the ranks are."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.distributed import gather_numbers, reduce_mean
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    consensus_distance,
    distance,
    elements,
)

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

CHUNK = 2**22
"""Number of elements that are held in float64 and reduced at a time."""


def distance_between_models(trainer: Trainer, pl_module: LightningModule) -> float:
    """Return the RMS distance of the replicas' trained parameters from their mean."""
    # Lazy layers have no weights before the first batch.
    own = (param for param in pl_module.parameters() if param.requires_grad)
    trained = [elements(param.detach()) for param in own if not is_lazy(param)]
    if trainer.world_size == 1 or not trained:
        return 0.0
    group = ranks_with_same_shards(pl_module)
    num_ranks = trainer.world_size if group is None else group.size()
    distances = [_from_mean(chunk, num_ranks, group) for chunk in _chunks(trained)]
    gathered = torch.tensor(
        gather_numbers(trainer, [float(torch.stack(distances).square().sum())]), dtype=torch.float64
    )
    return consensus_distance(gathered.view(num_ranks, -1).sum(dim=1).tolist())


def ranks_with_same_shards(pl_module: LightningModule) -> dist.ProcessGroup | None:
    """Return the group of this rank's counterparts if FSDP2 shards each replica, else ``None``."""
    mesh: DeviceMesh | None = getattr(pl_module, "device_mesh", None)
    has_replicas = mesh is not None and "replica" in (mesh.mesh_dim_names or ())
    if mesh is None or not has_replicas or not any(map(is_sharded, pl_module.parameters())):
        return None
    return mesh.get_group("replica")


def _from_mean(
    tensors: Sequence[Tensor], num_ranks: int, group: dist.ProcessGroup | None
) -> Tensor:
    # In float64 the mean of equal models is that model, and the distance exactly zero.
    flat = FlatBuffers(tensors, exact=True)
    flat.pack()
    for buffer in flat.buffers:
        reduce_mean(buffer, num_ranks, group)
    return distance(flat.tensors, flat.views)


def _chunks(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    chunk: list[Tensor] = []
    size = 0
    for piece in (piece for tensor in tensors for piece in tensor.reshape(-1).split(CHUNK)):
        if size + len(piece) > CHUNK:
            yield chunk
            chunk = []
            size = 0
        chunk.append(piece)
        size += len(piece)
    yield chunk
