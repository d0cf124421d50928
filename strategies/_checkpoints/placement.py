"""Bring a saved checkpoint into a rank's memory, sharded as its module is."""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_sgd._tensors.shards import LocalRows, is_sharded, own_rows, with_rows
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies._checkpoints.leaves import (
    Deferred,
    Joined,
    Place,
    Saved,
    map_leaves,
    read,
)


def in_memory(tree: Any) -> Any:
    """Read all deferred tensors; tied ones stay tied."""
    done: dict[int, Tensor] = {}

    def load(_: Place, leaf: Any) -> Any:
        if isinstance(leaf, Deferred) and id(leaf) not in done:
            done[id(leaf)] = leaf.read()
        return done.get(id(leaf), leaf)

    return map_leaves(load, tree)


def placed(
    checkpoint: dict[str, Any],
    module: nn.Module | None,
    *,
    sharded: Collection[Place] = (),
    position: int | None = None,
    is_mapped: bool = False,
) -> dict[str, Any]:
    """Return a checkpoint that no file backs, with a ``DTensor`` wherever a sharded module expects one.

    Args:
        sharded: Places of the tensors that were sharded when it was saved.
        position: Index of this rank in its replica, if replicas are sharded as they were then.
        is_mapped: Whether its tensors are mapped from a file.
    """
    like = None if module is None else next(filter(is_sharded, module.parameters()), None)
    weights = {} if module is None or like is None else module.state_dict()
    were_sharded = set(sharded)
    copies: dict[int, Any] = {}

    def place_leaf(place: Place, leaf: Any) -> Any:
        is_full = isinstance(leaf, Deferred) or (isinstance(leaf, Tensor) and not is_sharded(leaf))
        if like is not None and is_full:
            if place[:2] == (KEY, "shared"):
                if isinstance(leaf, Joined) and position is not None:
                    begin, shard = leaf.shards[position]
                    return LocalRows(read(shard), begin, leaf.shape[0])
            elif len(place) == 2 and place[1] in weights:
                weight = weights[str(place[1])]
                if is_sharded(weight) and weight.shape == leaf.shape:
                    return _distribute(leaf, weight)
            elif place in were_sharded:
                return _distribute(leaf, like)
        if isinstance(leaf, Tensor) and (leaf.layout != torch.strided or leaf.is_nested):
            return leaf.clone()  # `deepcopy` does not support all sparse layouts
        # Also objects other than tensors, which may hold some.
        return copy.deepcopy(leaf, copies) if is_mapped and not isinstance(leaf, Deferred) else leaf

    result: dict[str, Any] = in_memory(map_leaves(place_leaf, checkpoint))
    return result


def sharded_for(optimizer: Optimizer, saved: Mapping[str, Any]) -> Any:
    """Shard the full tensors of an optimizer's saved state that have the shape of their sharded parameter."""
    params = [param for group in optimizer.param_groups for param in group["params"]]
    if not any(map(is_sharded, params)):
        return saved
    indices = [index for group in saved["param_groups"] for index in group["params"]]
    by_index = dict(zip(indices, params, strict=False))

    def shard(place: Place, leaf: Any) -> Any:
        param = by_index.get(place[1]) if place[0] == "state" else None
        if param is None or not isinstance(leaf, Tensor) or is_sharded(leaf):
            return leaf
        return _distribute(leaf, param) if is_sharded(param) and leaf.shape == param.shape else leaf

    return map_leaves(shard, saved)


def _distribute(saved: Saved, like: Tensor) -> Tensor:
    return with_rows(read(saved, own_rows(like, saved.shape[0])), saved.shape, like)
