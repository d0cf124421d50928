"""Read batches of any structure, and locate their inputs and targets.

:func:`children` and :func:`_rebuilt` define what a container is: every pytree node, plus the mappings, dataclasses and
objects that Lightning moves to a device without their being registered. Everything else builds on these two.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping
from numbers import Number
from typing import Any, TypeAlias

import numpy as np
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.utils import _pytree as pytree

from lightning_sgd._inputs.validation import expect

Place: TypeAlias = tuple[str, ...]
"""Keys, indices and attribute names that lead from a batch to one of its leaves."""

IGNORE_INDEX = -100
"""Label of the positions that the loss ignores."""

_MAX_DEPTH = 8  # objects may refer to each other
_SCALARS = (str, bytes, Number, np.generic)
MAIN_INPUTS = ("pixel_values", "input_values", "input_features", "inputs_embeds", "input_ids")
_TOKENS = ("0", "inputs", "tokens", "x")
LABELS = ("labels", "label", "targets", "target", "y")


# Structure.


def children(value: Any) -> dict[str, Any]:
    """Return the items of a container by key, index or attribute name; nothing for a leaf."""
    if isinstance(value, (tuple, list)):
        names = getattr(value, "_fields", None) or map(str, range(len(value)))
        return dict(zip(names, value, strict=True))
    if isinstance(value, Mapping):
        return {str(key): item for key, item in value.items()}
    if isinstance(value, (Tensor, np.ndarray, type, nn.Module, *_SCALARS)):
        return {}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if not pytree.tree_is_leaf(value) and not hasattr(value, "to"):
        return children(_flatten_once(value)[0])
    if callable(value) and not hasattr(value, "to"):
        return {}
    slots = [name for name in getattr(type(value), "__slots__", ()) if hasattr(value, name)]
    return {**getattr(value, "__dict__", {}), **{name: getattr(value, name) for name in slots}}


def _rebuilt(container: Any, items: dict[str, Any]) -> Any:
    """Return a container of the same type with other :func:`children`, leaving the original intact."""
    kind: Any = type(container)
    if isinstance(container, (tuple, list)):
        return kind(*items.values()) if hasattr(container, "_fields") else kind(items.values())
    if isinstance(container, Mapping):
        content = dict(zip(container, items.values(), strict=True))
        is_own_namespace = getattr(container, "__dict__", None) is container
        if is_own_namespace or not isinstance(container, (dict, UserDict)):
            return kind(content)  # a shallow copy would share its storage with the original
        mapping = copy.copy(container)  # keeps attributes, such as a tokenizer's offsets
        for key, item in content.items():
            mapping[key] = item
        return mapping
    has_attributes = dataclasses.is_dataclass(container) or hasattr(container, "to")
    if not has_attributes and not pytree.tree_is_leaf(container):
        return pytree.tree_unflatten(items.values(), _flatten_once(container)[1])
    copied = copy.copy(container)
    for name, item in items.items():
        object.__setattr__(copied, name, item)  # works on frozen dataclasses too
    return copied


def _flatten_once(node: Any) -> tuple[list[Any], pytree.TreeSpec]:
    return pytree.tree_flatten(node, is_leaf=lambda each: each is not node)


def is_column(value: Any) -> bool:
    """Return whether a value is a list of numbers or strings, or a tuple of strings as ``default_collate`` makes it."""
    if not isinstance(value, (list, tuple)) or hasattr(value, "_fields"):
        return False
    kinds = _SCALARS if isinstance(value, list) else str
    return all(isinstance(each, kinds) for each in value)


def is_atomic(value: Any) -> bool:
    """Return whether a container counts as one leaf: a column or a ``PackedSequence``."""
    return isinstance(value, PackedSequence) or is_column(value)


def leaves(
    batch: Any, is_leaf: Callable[[Any], bool] = is_atomic, place: Place = ()
) -> Iterator[tuple[Place, Any]]:
    """Yield every leaf with its place; by default, columns and ``PackedSequence`` objects are leaves."""
    is_last = isinstance(batch, Tensor) or len(place) == _MAX_DEPTH or is_leaf(batch)
    items = {} if is_last else children(batch)
    if not items:
        yield place, batch
    for name, item in items.items():
        yield from leaves(item, is_leaf, (*place, name))


def tensors_in(batch: Any) -> dict[Place, Tensor]:
    """Return every tensor of a batch or a model output, by place."""
    return {place: leaf for place, leaf in leaves(batch, is_column) if isinstance(leaf, Tensor)}


def map_leaves(
    function: Callable[[Any], Any],
    batch: Any,
    depth: int = 0,
    is_leaf: Callable[[Any], bool] = is_atomic,
) -> Any:
    """Apply a function to every leaf; containers in which nothing changes are shared with the original."""
    items = {} if depth == _MAX_DEPTH or is_leaf(batch) else children(batch)
    if not items:
        return function(batch)
    mapped = {name: map_leaves(function, item, depth + 1, is_leaf) for name, item in items.items()}
    return batch if all(mapped[name] is items[name] for name in items) else _rebuilt(batch, mapped)


def value_at(batch: Any, place: Place) -> Any:
    """Return the leaf or container at a place."""
    for name in place:
        batch = children(batch)[name]
    return batch


def with_value_at(batch: Any, place: Place, value: Any) -> Any:
    """Return a batch with another value at a place, leaving the original intact.

    Example:
        >>> batch = {"x": [0, 1], "y": 2}
        >>> with_value_at(batch, ("x", "1"), 5), batch
        ({'x': [0, 5], 'y': 2}, {'x': [0, 1], 'y': 2})
    """
    if not place:
        return value
    items = children(batch)
    return _rebuilt(batch, {**items, place[0]: with_value_at(items[place[0]], place[1:], value)})


def clone_batch(batch: Any) -> Any:
    """Copy the tensors, arrays and columns of a batch, so that a training step may modify them in place."""

    def clone(leaf: Any) -> Any:
        if isinstance(leaf, PackedSequence):
            return leaf._replace(data=leaf.data.clone())
        if hasattr(type(leaf), "clone"):  # also graph batches, whose parts refer to each other
            return leaf.clone()
        return leaf.copy() if isinstance(leaf, (list, dict, np.ndarray)) else leaf

    return map_leaves(clone, batch, is_leaf=lambda x: is_atomic(x) or hasattr(type(x), "clone"))


# Inputs and targets.


@dataclasses.dataclass(frozen=True, slots=True)
class BatchPlaces:
    """Where a batch holds the model's main input and the targets of the loss."""

    inputs: Place
    targets: Place


def find_places(
    batch: Any, input_key: str | int | None = None, target_key: str | int | None = None
) -> BatchPlaces:
    """Locate inputs and targets: by the user's keys, by conventional names, or by elimination.

    Raises:
        ValueError: If a key is not in the batch, or is needed because the batch is ambiguous.

    Example:
        >>> import torch
        >>> find_places({"label": torch.tensor([1]), "image": torch.ones(1, 8)})
        BatchPlaces(inputs=('image',), targets=('label',))
    """
    tensors = {place: each for place, each in tensors_in(batch).items() if place and each.ndim}
    names = {".".join(place): place for place in tensors}
    expected = f"one of {', '.join(names) or 'the tensors of the batch'}"

    def choose(argument: str, key: str | int | None, *guesses: list[Place]) -> Place:
        if key is not None:
            remedy = "Separate nested keys with dots, as in `0.image`."
            expect(str(key) in names, argument, expected, key, remedy)
            return names[str(key)]
        unique = [places[0] for places in guesses if len(places) == 1]
        expect(bool(unique), argument, expected, None, "Set it: the batch is ambiguous.")
        return unique[0]

    labels = [place for place in tensors if place[-1] in LABELS]
    if target_key is not None:
        labels = [choose("target_key", target_key)]
    others = [place for place in tensors if place not in labels]
    others = [place for place in others if tensors[place].ndim > 1] or others
    floating = [place for place in others if tensors[place].is_floating_point()]
    inputs = choose(
        "input_key",
        input_key,
        *([place for place in others if place[-1] == name] for name in MAIN_INPUTS),
        floating[:1] if len(tensors) == 2 else floating,
        [] if floating else [place for place in others if place[-1] in _TOKENS],
        others,
    )
    rest = [place for place in tensors if place != inputs and place[-1] != "attention_mask"]
    labels = [place for place in labels if place != inputs]
    return BatchPlaces(inputs, choose("target_key", target_key, labels, rest))


def find_continuous_inputs(batch: Any) -> Place | None:
    """Locate the floating-point inputs of a batch that need not have targets; ``None`` if it has none."""
    tensors = tensors_in(batch)
    main = [place for place in tensors if place and place[-1] in MAIN_INPUTS]
    places = main or [place for place in tensors if not place or place[-1] not in LABELS]
    return next((p for p in places if tensors[p].is_floating_point() and tensors[p].ndim > 1), None)
