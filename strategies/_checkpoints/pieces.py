"""Reduce a rank's checkpoint to what only this rank has, and assemble the pieces of a replica again.

A piece is a dictionary of plain data, which is sent to rank 0 or written to a folder:

- ``part``: the rank's own checkpoint, with ``None`` in the places of the next two entries;
- ``rows``: by place, the rank's rows of each sharded tensor, with the first row's index and the number of all rows;
- ``borrowed``: the places of the tensors that the first rank of the replica stores for all.

Places begin with ``part``, or with ``common`` for the checkpoint of the mean model, which the first replica stores.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, TypeAlias

from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.shards import LocalRows, first_row, is_sharded, local_part
from lightning_sgd.strategies._checkpoints.leaves import Joined, Place, filled, leaf_at, map_leaves
from lightning_sgd.strategies._comm.objects import is_expanded
from lightning_sgd.strategies._weights.views import view_of

COMMON = "common"
PART = "part"

Piece: TypeAlias = dict[str, Any]


def make_piece(
    common: dict[str, Any] | None, part: dict[str, Any] | None, borrowed: Collection[str] | None
) -> Piece:
    """Separate the shards from the rest; only expanded views are copied.

    Args:
        common: The checkpoint of the mean model, in the first replica.
        part: The rank's own checkpoint, unless only weights are saved.
        borrowed: Names of the weights that another rank stores, along with the optimizer states; ``None`` if this
            rank stores its own.
    """
    rows: dict[Place, tuple[Tensor, int, int]] = {}
    places: list[Place] = []
    tied: dict[object, Tensor] = {}

    def take(place: Place, leaf: Any) -> Any:
        if isinstance(leaf, LocalRows):
            rows[place] = leaf.local.detach(), leaf.begin, leaf.total
        elif not isinstance(leaf, Tensor):
            return leaf
        elif is_sharded(leaf):
            local = tied.setdefault(view_of(leaf), local_part(leaf).detach())
            if not _has_rows(place, leaf):
                return local
            rows[place] = local, first_row(leaf), len(leaf)
        elif borrowed is not None and place[0] == PART and _is_replicated(place[1:], borrowed):
            places.append(place)
        else:
            return leaf.clone() if place[0] == PART and is_expanded(leaf) else leaf
        return None

    return {**map_leaves(take, {COMMON: common, PART: part}), "rows": rows, "borrowed": places}


def _is_replicated(place: Place, weights: Collection[str]) -> bool:
    return place[0] == "optimizer_states" or (len(place) == 2 and place[1] in weights)


def _has_rows(place: Place, tensor: Any) -> bool:
    """Tell whether a ``DTensor`` is sharded along dimension 0, and raise unless it is that or replicated."""
    pairs = zip(tensor.placements, tensor.device_mesh.shape, strict=True)
    is_plain = all(each.is_shard(0) or each.is_replicate() or size == 1 for each, size in pairs)
    got = Words(f"{tensor.placements} at {'.'.join(map(str, place[1:]))}")
    remedy = "Save its `full_tensor()` instead."
    expect(is_plain, "checkpoint", "sharded along dimension 0 only", got, remedy)
    return any(each.is_shard(0) for each in tensor.placements)


def assemble(pieces: Sequence[Piece]) -> tuple[Any, list[Any]]:
    """Return the common checkpoint and the parts of a replica's ranks, which share the objects of equal tensors."""
    first = pieces[0]
    tied: dict[object, Joined] = {}
    joined: dict[Place, Any] = {}
    for place in dict.fromkeys(place for piece in pieces for place in piece["rows"]):
        found = [piece["rows"][place] for piece in pieces if place in piece["rows"]]
        whole = Joined([(begin, local) for local, begin, _ in found], found[0][2])
        joined[place] = tied.setdefault(tuple(id(local) for local, _, _ in found), whole)
    parts = [
        filled(piece[PART], joined | {at: leaf_at(first, at) for at in piece["borrowed"]}, (PART,))
        for piece in pieces
    ]
    return filled(first.get(COMMON), joined, (COMMON,)), parts


def sharded_places(pieces: Sequence[Piece]) -> list[Place]:
    """Return the places of sharded tensors within the checkpoint of a rank."""
    return list(dict.fromkeys(place[1:] for piece in pieces for place in piece["rows"]))
