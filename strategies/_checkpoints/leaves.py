"""The leaves of a checkpoint: replace them, and read tensors only in the rows that a rank holds."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

Place: TypeAlias = tuple[Hashable, ...]
"""The keys and indices that lead to a leaf."""


def map_leaves(
    function: Callable[[Place, Any], Any],
    tree: Any,
    place: Place = (),
    is_leaf: Callable[[Any], bool] | None = None,
) -> Any:
    """Apply ``function(place, leaf)`` in dictionaries, lists and tuples; only changed containers are copied.

    Example:
        >>> map_leaves(lambda place, leaf: place, {"a": [1, 2]})
        {'a': [('a', 0), ('a', 1)]}
    """
    if not isinstance(tree, (dict, list, tuple)) or (is_leaf and is_leaf(tree)):
        return function(place, tree)
    items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    mapped = {key: map_leaves(function, value, (*place, key), is_leaf) for key, value in items}
    changed = {key: value for key, value in mapped.items() if value is not tree[key]}
    if not changed:
        return tree
    if isinstance(tree, tuple):
        return getattr(tree, "_make", type(tree))(mapped.values())
    # Not a pytree, which would drop the `_metadata` of a state dictionary.
    result = copy.copy(tree)
    for key, value in changed.items():
        result[key] = value
    return result


def filled(tree: Any, values: dict[Place, Any], place: Place = ()) -> Any:
    """Return the tree with other leaves in the given places."""
    return map_leaves(values.get, tree, place) if values else tree


def leaf_at(tree: Any, place: Place) -> Any:
    """Return the leaf in a place."""
    for key in place:
        tree = tree[key]
    return tree


def completed(tree: Any, source: Any, placeholder: str) -> Any:
    """Replace a placeholder, wherever the tree has it, by what another tree has in that place.

    Example:
        >>> completed({"a": "?", "b": 2}, {"a": 1, "b": 1}, "?")
        {'a': 1, 'b': 2}
    """

    def fill(place: Place, leaf: Any) -> Any:
        if isinstance(leaf, str) and leaf == placeholder:
            with suppress(LookupError, TypeError):  # a faulty rank may put one anywhere
                return leaf_at(source, place)
        return leaf

    return map_leaves(fill, tree)


class Deferred(ABC):
    """A tensor that is not in memory yet."""

    shape: torch.Size
    dtype: torch.dtype

    @abstractmethod
    def read(self, rows: slice | None = None) -> Tensor:
        """Return a new tensor with all rows, or with those from ``rows.start`` to ``rows.stop``."""


Saved: TypeAlias = Tensor | Deferred


def read(saved: Saved, rows: slice | None = None) -> Tensor:
    """Return the rows of a saved tensor in memory of their own."""
    if isinstance(saved, Deferred):
        return saved.read(rows)
    return (saved if rows is None else saved[rows]).detach().clone()


class Joined(Deferred):
    """A tensor whose consecutive rows were saved by the ranks of a replica.

    Args:
        shards: The index of the first row and the rows, for each rank.

    Example:
        >>> Joined([(0, torch.tensor([1, 2])), (2, torch.tensor([3]))], 3).read(slice(1, 3))
        tensor([2, 3])
    """

    def __init__(self, shards: Sequence[tuple[int, Saved]], total: int) -> None:
        first = shards[0][1]
        end = 0
        self.shards = shards
        self.dtype = first.dtype
        self.shape = torch.Size([total, *first.shape[1:]])
        for begin, shard in shards:
            if begin == end and shard.shape[1:] == self.shape[1:]:
                end += shard.shape[0]
        if end != total or sum(shard.shape[0] for _, shard in shards) != total:
            raise ValueError(f"a sharded tensor has {end} of its {total} rows")

    def read(self, rows: slice | None = None) -> Tensor:
        """Read the shards that overlap the rows."""
        start, stop = (0, self.shape[0]) if rows is None else (rows.start, rows.stop)
        found = []
        for begin, shard in self.shards:
            inner = slice(max(start - begin, 0), min(stop - begin, shard.shape[0]))
            if inner.start < inner.stop:
                found.append(shard[inner].cpu() if isinstance(shard, Tensor) else shard.read(inner))
        empty = torch.empty(0, *self.shape[1:], dtype=self.dtype, device="cpu")
        return torch.cat(found) if found else empty


class Readers(NamedTuple):
    """The ranks that load a checkpoint together, each some of its replicas; ``add_up`` all-reduces in place."""

    rank: int = 0
    num_ranks: int = 1
    add_up: Callable[[Tensor], Tensor] = lambda tensor: tensor


ALONE = Readers()


class Mean(Deferred):
    """The mean of floating-point tensors, summed in float64; several readers have only the first term in common."""

    def __init__(self, terms: Sequence[Saved], readers: Readers = ALONE) -> None:
        # The ranks of a replica refer to one object, which counts once.
        self.terms = list({id(term): term for term in terms}.values())[bool(readers.rank) :]
        self.shape = terms[0].shape
        self.dtype = terms[0].dtype
        self.readers = readers

    def read(self, rows: slice | None = None) -> Tensor:
        """Average the rows. With several readers, this is a collective, and each adds all rows of its terms."""
        added, kept = (rows, None) if self.readers.num_ranks == 1 else (None, rows)
        shape = torch.empty(self.shape, device="meta")[added or ...].shape
        total = torch.zeros(shape.numel() + 1, dtype=torch.float64, device="cpu")
        mean = total[:-1].view(shape)
        total[-1] = len(self.terms)
        for term in self.terms:
            mean.add_(read(term, added))
        self.readers.add_up(total)
        return mean[kept or ...].div_(float(total[-1])).to(self.dtype, copy=True)
