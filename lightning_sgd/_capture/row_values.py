"""Compare the rows of a batch with the samples that they were made of, by value."""

from __future__ import annotations

import numbers
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from lightning_sgd._tensors.batches import Place, is_column, leaves

Matches: TypeAlias = NDArray[np.bool_]
"""Whether a row [m] may come from an item [n], of shape (m, n)."""

_NUM_COMPARED = 32
"""Elements of each row that are compared; all rows of a large image take longer than the collate itself."""
_MAX_LEAVES = 8


def value_leaves(item: Any) -> Iterator[tuple[Place, Any]]:
    """Yield the tensors, arrays, strings, numbers and lists of numbers of a sample."""
    for place, leaf in islice(leaves(item, _is_vector), _MAX_LEAVES**2):
        if _is_number(leaf) or _is_vector(leaf) or isinstance(leaf, (str, Tensor, np.ndarray)):
            yield place, leaf


def _is_vector(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(map(_is_number, value))


def matches_by_value(
    items: Sequence[Mapping[Place, Any]], batch: Any, num_rows: int | None = None
) -> Matches | None:
    """Compare the rows of a batch with the items by value; ``None`` if that tells nothing.

    A vector of numbers identifies a sample. A single number or text, such as a label, only confirms the order of the
    items, or tells samples apart where it stands in the batch under the name that it has in the item.
    """
    shared = [path for path in items[0] if all(path in item for item in items)][:_MAX_LEAVES]
    columns = list(islice(_columns(batch), 2 * _MAX_LEAVES))
    sizes = {len(column) for _, column in columns if 0 < len(column) <= len(items)}
    for size in sorted(sizes, reverse=True) if num_rows is None else [num_rows]:
        of_size = [(path, column) for path, column in columns if len(column) == size]
        matches = _matches_of_size(items, shared, of_size, size)
        if matches is not None:
            return matches
    return None


def resolved(matches: Matches, items: Sequence[Mapping[Place, Any]]) -> list[int] | None:
    """Return the item of each row, if only one order is possible, or if the rows may be in the order of the items."""
    num_rows, num_items = matches.shape
    if num_rows == num_items and matches.diagonal().all():
        return list(range(num_rows))
    order: list[int] = []
    for row in matches:
        candidates = np.flatnonzero(row).tolist()
        if not all(_are_same(items[candidates[0]], items[each]) for each in candidates[1:]):
            return None
        unused = [each for each in candidates if each not in order]
        order.append((unused or candidates)[0])
    return order


def _matches_of_size(
    items: Sequence[Mapping[Place, Any]],
    shared: Sequence[Place],
    columns: Sequence[tuple[Place, Any]],
    num_rows: int,
) -> Matches | None:
    found: Matches = np.ones((num_rows, len(items)), dtype=bool)
    singles: list[tuple[bool, Matches]] = []
    for where, column in columns:
        for path in shared:
            matches, is_single = _matches(column, [item[path] for item in items])
            if matches is None or not matches.any(1).all() or matches.all():
                continue
            if is_single:
                # A position in a tuple is no name: remapped labels may match another order by chance.
                is_unnamed = "".join(path[-1:]).isdigit() and not isinstance(column[0], str)
                singles.append((path[-1:] == where[-1:] and not is_unnamed, matches))
            elif (found & matches).any(1).all():
                found = found & matches
    for is_named, matches in singles:
        confirms = num_rows == len(items) and bool(matches.diagonal().all())
        if (confirms or is_named) and (found & matches).any(1).all():
            found = found & matches
    return None if found.all() else found


def _are_same(one: Mapping[Place, Any], other: Mapping[Place, Any]) -> bool:
    """Return whether two items are draws of the same sample, as far as their values tell."""
    if one.keys() != other.keys():
        return False
    for path, value in one.items():
        its = other[path]
        if value is its or (isinstance(value, str) and value == its):
            continue
        mine, others = as_array(value), as_array(its)
        if mine is None or others is None or not np.array_equal(mine, others):
            return False
    return True


def _columns(batch: Any) -> Iterator[tuple[Place, Any]]:
    """Yield what may hold one entry per row: tensors, arrays, and lists of strings or numbers."""
    for place, leaf in leaves(batch, is_column):
        if leaf.ndim if isinstance(leaf, (Tensor, np.ndarray)) else is_column(leaf) and leaf:
            yield place, leaf


def _matches(column: Any, values: Sequence[Any]) -> tuple[Matches | None, bool]:
    """Compare each row with the value of each item; also whether the values are single numbers or texts."""
    first = values[0]
    if isinstance(first, str):
        if not isinstance(column, (list, tuple)) or not all(
            isinstance(each, str) for each in values
        ):
            return None, True
        return np.array([[row == value for value in values] for row in column], dtype=bool), True
    if isinstance(column, (list, tuple)) and any(isinstance(each, str) for each in column):
        return None, True
    rows = as_array(column)
    arrays = [as_array(value) for value in values]
    if rows is None or any(each is None for each in arrays):
        return None, True
    found = [each.reshape(-1) for each in arrays if each is not None]
    rows = rows.reshape(len(rows), -1)
    sizes = {len(each) for each in found}
    is_single = sizes == {1}
    width = rows.shape[1]
    if 0 in sizes or max(sizes) > width or (is_single and width != 1):
        return None, is_single
    if len(sizes) == 1 and width in sizes:
        at = np.linspace(0, width - 1, min(width, _NUM_COMPARED)).astype(int)
        return _equal(rows[:, at], np.stack([each[at] for each in found])), is_single
    num = min(*sizes, _NUM_COMPARED)  # padded, on the right or on the left
    right = _equal(rows[:, :num], np.stack([each[:num] for each in found]))
    left = _equal(rows[:, width - num :], np.stack([each[-num:] for each in found]))
    matches = right
    if not right.any(1).all():
        matches = left
        rows = rows[:, ::-1]
        found = [each[::-1] for each in found]
    if len(rows) < len(found) and _has_concatenation(rows, found, matches):
        return None, is_single
    return _by_whole_length(rows, found, matches), is_single


def _by_whole_length(
    rows: NDArray[Any], values: Sequence[NDArray[Any]], starts: Matches
) -> Matches:
    """Tell apart items that begin alike, as texts with one prompt do: a row holds the longest item that fits it."""
    if starts.sum(1).max() <= 1:
        return starts
    lengths = np.zeros(starts.shape, dtype=int)
    for number, each in enumerate(values):
        end = slice(max(0, len(each) - _NUM_COMPARED), len(each))
        lengths[:, number] = len(each) * (rows[:, end] == each[end]).all(1) * starts[:, number]
    longest: Matches = (lengths > 0) & (lengths == lengths.max(1, keepdims=True))
    # Otherwise the collate changed the ends, or padding is indistinguishable from content.
    return longest if longest.any(0).all() and longest.any(1).all() else starts


def _has_concatenation(rows: NDArray[Any], values: Sequence[NDArray[Any]], starts: Matches) -> bool:
    """Return whether a row begins with an item and continues with more than an end token and padding."""
    for row, candidates in zip(rows, starts, strict=True):
        end = max(
            (len(values[each]) for each in np.flatnonzero(candidates).tolist()), default=len(row)
        )
        if len(np.unique(row[end:])) > 2:
            return True
    return False


def _equal(rows: NDArray[Any], values: NDArray[Any]) -> Matches:
    # In the precision of the batch, to which a collate may have converted.
    with np.errstate(invalid="ignore", over="ignore"):
        converted = np.nan_to_num(values.astype(rows.dtype)).astype(np.float64)
    known = np.nan_to_num(rows).astype(np.float64)
    result: Matches = (known[:, None] == converted[None]).all(2)
    return result


def as_array(value: Any) -> NDArray[Any] | None:
    """Return dense numeric data as an array, and ``None`` for anything else."""
    if isinstance(value, Tensor):
        if value.is_sparse or value.is_nested or value.is_quantized or value.device.type == "meta":
            return None
        plain = value.detach().cpu()
        return (plain.float() if plain.dtype == torch.bfloat16 else plain).numpy()
    if not isinstance(value, (list, np.ndarray)) and not _is_number(value):
        return None
    array = np.asarray(value)
    return array if array.dtype.kind in "biuf" else None


def _is_number(value: Any) -> bool:
    return isinstance(value, (numbers.Number, np.generic))
