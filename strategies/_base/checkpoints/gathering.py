"""Gather the pieces of all ranks into the content of a single file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from lightning.fabric.utilities.apply_func import move_data_to_device
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd.strategies._base.checkpoints.contents import KEY, Checkpoint, Layout, with_ranks
from lightning_sgd.strategies._base.checkpoints.foreign_objects import with_objects
from lightning_sgd.strategies._base.checkpoints.pieces import (
    COMMON,
    PART,
    Piece,
    assemble,
    sharded_places,
)
from lightning_sgd.strategies._base.checkpoints.placement import in_memory
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.objects import UnreadableError

CPU = torch.device("cpu")


def gathered(
    piece: Piece, exchange: Collectives | None, layout: Layout, num_ranks: int, step: int
) -> Checkpoint | None:
    """Return the checkpoint, with full tensors, on rank 0 and ``None`` on the others.

    Args:
        piece: That of this rank.
        exchange: Connects the ranks, which call this together; ``None`` if rank 0 saves alone.
        layout: How the ranks form replicas.
        num_ranks: Number of ranks in the training.
        step: Optimizer steps so far.

    Raises:
        RuntimeError: If a shard of the mean model cannot be read.
    """
    sent = _on_cpu(piece)
    pieces = [sent] if exchange is None else exchange.gather_parts(sent, step)
    if pieces is None:
        return None
    pieces[0] = {**sent, COMMON: piece[COMMON]}
    size = layout.ranks_per_replica
    common: Checkpoint = {}
    parts: list[Checkpoint] = []
    good: list[Piece] = []
    for first in range(0, len(pieces), size):
        members = pieces[first : first + size]
        try:
            of_mean, of_ranks = _assemble(members)
        except UnreadableError as error:
            if first == 0 and layout.is_sharded:
                raise RuntimeError(f"The sharded model was not saved: {error}.") from None
            _warn(first, len(members), error)
            if first:
                continue
            members = members[:1]
            of_mean, of_ranks = assemble(members)
        common = common or of_mean
        parts += of_ranks
        good += members
    if piece[PART] is not None:
        shared = move_data_to_device(common[KEY]["shared"], CPU)
        parts = [with_objects(part, parts[0]) for part in parts]
        common = with_ranks(common, parts, num_ranks, shared, layout, sharded_places(good))
    checkpoint: Checkpoint = in_memory(common) if layout.is_sharded else common
    return checkpoint


def _on_cpu(piece: Piece) -> Piece:
    """Return a piece without its common checkpoint, on the CPU; tied shards stay one object."""
    shards: dict[int, Tensor] = {id(local): local for local, _, _ in piece["rows"].values()}
    shards = {key: local.cpu() for key, local in shards.items()}
    rows = {place: (shards[id(local)], *rest) for place, (local, *rest) in piece["rows"].items()}
    part = move_data_to_device(piece[PART], CPU)
    return {PART: part, "rows": rows, "borrowed": piece["borrowed"]}


def _assemble(members: Sequence[Any]) -> tuple[Any, list[Any]]:
    for member in members:
        if isinstance(member, UnreadableError):
            raise member
    try:
        return assemble(members)
    # A faulty rank may send any plain data.
    except (ValueError, LookupError, TypeError, AttributeError, RuntimeError) as error:
        raise UnreadableError(f"it is malformed ({error})") from None


def _warn(first: int, count: int, error: UnreadableError) -> None:
    who = f"rank {first}" if count == 1 else f"ranks {first or 1} to {first + count - 1}"
    rank_zero_warn(
        f"The state of {who} is not in this checkpoint: {error}. A run resumed from it starts "
        "from the mean of the other ranks. If the object is yours, store tensors, numbers or strings "
        "instead, or allow its class with `torch.serialization.add_safe_globals` on all ranks."
    )
