"""How ranks form replicas, and which sharded models fit that layout."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, TypeAlias

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from torch import Tensor, nn

from lightning_sgd._inputs.validation import Words, expect, is_whole
from lightning_sgd._lightning.model_parallel import set_device_mesh
from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._tensors.shards import free_gathered_weights, is_sharded
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.groups import group_for
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup

if TYPE_CHECKING:
    from datetime import timedelta

    from torch.distributed.device_mesh import DeviceMesh

RanksPerReplica: TypeAlias = int | Literal["node"]

BETWEEN = "replica"
INSIDE = "data_parallel"
ALONE = "tensor_parallel"
DIMENSIONS = (BETWEEN, INSIDE, ALONE)
"""Dimensions of the device mesh; the last has size 1."""

USE_THE_MESH = (
    'Call `fully_shard(..., mesh=self.device_mesh["data_parallel"])` in `configure_model`'
)


class ReplicaLayout:
    """The device mesh of a strategy, and the two levels of communication that follow from it.

    Attributes:
        inside: The ranks of this rank's replica; ``None`` if it has one.
        is_sharded: Whether FSDP2 had sharded the module when the ranks last connected.
    """

    def __init__(self, timeout: timedelta) -> None:
        self.timeout = timeout
        self.is_sharded = False
        self.inside: ReplicaGroup | None = None
        self.mesh: DeviceMesh | None = None
        self._world: dist.ProcessGroup | None = None

    def arrange(
        self, module: LightningModule, size: int, device: torch.device, *, takes_shards: bool
    ) -> None:
        """Form replicas of ``size`` ranks, and give the mesh to a module that may shard itself."""
        # Not for every module: the mesh costs process groups.
        may_shard = is_overridden("configure_model", module) and dist.is_initialized()
        is_needed = size > 1 or (may_shard and takes_shards)
        if is_needed and self._world is not dist.group.WORLD:
            self.mesh = make_mesh(size, device, self.timeout)
            self._world = dist.group.WORLD
        if may_shard and self.mesh is not None:
            set_device_mesh(module, self.mesh)

    def split(
        self,
        exchange: Collectives,
        size: int,
        device: torch.device,
        make_peers: Callable[[dist.ProcessGroup, ReplicaGroup | None], Collectives],
    ) -> None:
        """Add the levels inside and between replicas to the collectives of all ranks."""
        between = exchange.world
        if size > 1:
            assert self.mesh is not None
            between = self.mesh.get_group(BETWEEN)
            group = self.mesh.get_group(INSIDE)
            self.inside = ReplicaGroup(self.timeout, group=group, device=device)
        exchange.split(self.inside, make_peers(between, self.inside))

    def reshard(self, module: nn.Module) -> None:
        """Drop the full weights that FSDP2 keeps after a forward pass, which would hide changes to the shards."""
        if self.mesh is not None:
            free_gathered_weights(module)


def expect_ranks_per_replica(value: object) -> None:
    """Raise unless the value is a positive integer or ``"node"``."""
    is_valid = value == "node" or is_whole(value, 1)
    remedy = "Use 'node' for one replica per machine; the default is 1."
    expect(is_valid, "ranks_per_replica", "a positive integer or 'node'", value, remedy)


def replica_size(ranks_per_replica: RanksPerReplica, num_nodes: int, ranks_per_node: int) -> int:
    """Return the number of ranks in a replica."""
    size = ranks_per_node if ranks_per_replica == "node" else ranks_per_replica
    world_size = num_nodes * ranks_per_node
    if world_size % size:
        divisors = [each for each in range(1, world_size + 1) if world_size % each == 0]
        remedy = f"Use 'node', or one of {divisors}."
        expect(
            False, "ranks_per_replica", f"a divisor of the world size, {world_size}", size, remedy
        )
    return size


def make_mesh(size: int, device: torch.device, timeout: timedelta | None) -> DeviceMesh:
    """Arrange all ranks in replicas of ``size`` consecutive ones. This is a collective."""
    from torch.distributed.device_mesh import DeviceMesh

    ranks = torch.arange(dist.get_world_size(), device="cpu").view(-1, size, 1)
    replica, position = divmod(dist.get_rank(), size)
    # Not `init_device_mesh`, in which every rank creates the groups of all others, and without our timeout.
    groups = [
        group_for(BETWEEN, ranks[:, position, 0].tolist(), timeout),
        group_for(INSIDE, ranks[replica, :, 0].tolist(), timeout),
        group_for(ALONE, [dist.get_rank()], timeout, "gloo"),  # never communicates
    ]
    return DeviceMesh.from_group(groups, device.type, ranks, mesh_dim_names=DIMENSIONS)


def has_shards(module: nn.Module) -> bool:
    """Tell whether FSDP2 has sharded any parameter."""
    return any(map(is_sharded, module.parameters()))


def refuse_other_shards(module: nn.Module, mesh: DeviceMesh | None, name: str) -> None:
    """Raise unless the rows of every trainable parameter are sharded over the ranks of one replica."""
    ranks = [] if mesh is None else mesh[INSIDE].mesh.tolist()
    for key, param in module.named_parameters():
        if not is_sharded(param):
            # Neither FSDP2 nor the strategy would average its gradient.
            got = Words(f"`{key}` outside of every sharded module")
            remedy = f"{USE_THE_MESH} on its parent too."
            expect(
                not param.requires_grad,
                "model",
                f"sharded completely or not at all with {name}",
                got,
                remedy,
            )
        elif not _is_row_sharded(param, ranks):
            mesh_ranks = param.device_mesh.mesh.tolist()  # type: ignore[attr-defined]  # a DTensor
            placements = param.placements  # type: ignore[attr-defined]  # a DTensor
            got = Words(f"`{key}` with {placements} on ranks {mesh_ranks}")
            remedy = f"{USE_THE_MESH}, and set `ranks_per_replica` to the number of shards."
            expect(
                False,
                "model",
                f"sharded along dimension 0 over the ranks of one replica, {ranks or 'in `configure_model`'}",
                got,
                remedy,
            )


def _is_row_sharded(param: Tensor, ranks: list[int]) -> bool:
    mesh = param.device_mesh  # type: ignore[attr-defined]  # a DTensor
    placements = param.placements  # type: ignore[attr-defined]  # a DTensor
    dims = [
        getattr(each, "dim", None)
        for each, size in zip(placements, mesh.shape, strict=True)
        if size > 1
    ]
    return dims in ([], [0]) and mesh.mesh.flatten().tolist() == ranks
