"""Replace the leaves of a checkpoint, and keep the types of its containers."""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable
from typing import Any, TypeAlias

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
