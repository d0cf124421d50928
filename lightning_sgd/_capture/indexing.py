"""The owners of what an index reads or writes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._capture.owners import (
    NOBODY,
    SEVERAL,
    Merge,
    Owners,
    compact,
    constant,
    ids_of,
    merged,
    on_one_device,
    sole_owner,
)
from lightning_sgd._tensors.devices import upload

_ALL = slice(None)
_MAX_EXACT = 2**16
"""Owners that an assignment may spell out. Beyond that, what is written to a part of a row counts for all of it."""


def as_tuple(index: Any) -> tuple[Any, ...]:
    """Return the entries of an index."""
    return index if isinstance(index, tuple) else (index,)


def selects(source: Tensor, index: Any) -> bool:
    """Return whether an index is a mask, or draws another number of rows than there are."""
    parts = as_tuple(index) or (None,)
    first, *_ = parts
    draws = (
        isinstance(first, (Tensor, np.ndarray)) and first.ndim == 1 and len(first) != len(source)
    )
    return draws or any(map(_is_mask, parts))


def _is_mask(index: Any) -> bool:
    return isinstance(index, Tensor) and index.dtype == torch.bool


def _entries(index: Sequence[Any], ndim: int) -> list[tuple[Any, range]]:
    """Pair the entries of an index with the dimensions that they consume, until each dimension has one."""
    given = [
        torch.as_tensor(x, device="cpu") if isinstance(x, (list, np.ndarray)) else x for x in index
    ]
    widths = [
        x.ndim if _is_mask(x) else int(x is not None and x is not ... and not isinstance(x, bool))
        for x in given
    ]
    at = next((k for k, x in enumerate(given) if x is ...), len(given))
    num = ndim - sum(widths)
    given[at : at + 1] = [_ALL] * num
    widths[at : at + 1] = [1] * num
    return [(x, range(sum(widths[:k]), sum(widths[: k + 1]))) for k, x in enumerate(given)]


def _read(ids: Tensor, shape: torch.Size, index: Sequence[Any]) -> Tensor:
    """Index owners without expanding them: along a broadcast dimension, every position is the first."""
    sizes = list(ids.shape)
    entries = []
    for entry, dims in _entries(index, len(shape)):
        if _is_mask(entry) or not dims or ids.shape[dims[0]] != 1:
            sizes[dims.start : dims.stop] = shape[dims.start : dims.stop]
            entries.append(entry)
        elif isinstance(entry, Tensor):
            entries.append(torch.zeros([1] * entry.ndim, dtype=torch.int64, device="cpu"))
        else:
            entries.append(_ALL if isinstance(entry, slice) else 0)
    ids = on_one_device([ids, *(each for each in entries if isinstance(each, Tensor))])[0]
    return compact(ids.expand(sizes)[tuple(entries)])


def indexed(
    source: Owners | None,
    index: tuple[Any, ...],
    of_index: list[Owners | None],
    shape: torch.Size,
    merge: Merge,
) -> Tensor | None:
    """Return the owners of ``source[index]``, which has the given shape."""
    tensors = [each for each in index if isinstance(each, Tensor)]
    is_of_batch = any(sole_owner(ids_of(each)) == SEVERAL for each in of_index)
    if is_of_batch and (source is None or shape.numel() < source.shape.numel()):
        # Such as the top k of the batch. Without a source, it may as well be a permutation.
        return None if source is None else constant(SEVERAL)
    ids = ids_of(source)
    if source is None or ids is None:
        # What a sample's own mask or labels select from the model's outputs is that sample's.
        ids = merged(of_index, merge)
        if ids is None or not all(isinstance(each, Tensor) for each in index[: len(tensors)]):
            return None
        if any(map(_is_mask, tensors)):
            (mask,) = tensors
            ids = upload(ids, mask.device).expand(mask.shape)[mask]
        ids = ids[(..., *[None] * (len(shape) - ids.ndim))]
    else:
        ids = _read(ids, source.shape, index)
    # A loop over samples takes one at a time. A mask has waited for the device already.
    if ids.numel() and (ids.is_cpu or any(map(_is_mask, tensors))):
        lowest, highest = torch.stack(ids.aminmax()).tolist()
        return constant(lowest) if lowest == highest else ids
    return ids


def gathered(
    source: Owners | None, of_index: Owners | None, dim: int, index: Tensor
) -> Tensor | None:
    """Return the owners of ``source.gather(dim, index)``."""
    ids = ids_of(source)
    if source is None or ids is None:
        return ids_of(of_index)
    if ids.shape[dim] == 1:
        return ids
    return upload(ids, index.device).expand(source.shape).gather(dim, index)


def assigned(
    target: Owners | None,
    shape: torch.Size,
    index: tuple[Any, ...],
    value: Owners,
    merge: Merge,
) -> Tensor | None:
    """Return the owners of a tensor after ``target[index] = value``."""
    old, new = ids_of(target), value.ids()
    if new is None:
        return None
    if old is None:
        old = constant(NOBODY)[(None,) * len(shape)]
    paired = _entries(index, len(shape))
    entries = [entry for entry, _ in paired]
    tensors = [each for each in entries if isinstance(each, Tensor)]
    old, new, *_ = on_one_device([old, new, *tensors])
    has_one_dim_each = all(len(dims) == 1 for _, dims in paired)
    has_at_most_a_vector = [x.ndim for x in tensors] in ([], [1])
    flat = _flat_dims(entries, old, new) if has_one_dim_each and has_at_most_a_vector else []
    whole = [dim for dim in flat if len(range(shape[dim])[entries[dim]]) == shape[dim]]
    num_exact = math.prod(size for dim, size in enumerate(shape) if dim not in whole)
    is_coarse = num_exact > _MAX_EXACT and len(whole) < len(flat) < len(shape)
    skipped = flat if is_coarse else whole
    sizes = [1 if dim in skipped else size for dim, size in enumerate(shape)]
    after = old.expand(sizes).clone()
    index = tuple(_ALL if dim in skipped else entry for dim, entry in enumerate(entries))
    if is_coarse:
        # One owner stands for the elements that are written and for those that are not.
        new = upload(merge(after[index], new), after.device)
    after[index] = new
    return after


def _flat_dims(entries: list[Any], old: Tensor, new: Tensor) -> list[int]:
    """Return the sliced dimensions along which neither the old nor the new owners vary."""
    kept = [dim for dim, entry in enumerate(entries) if not isinstance(entry, int)]
    # The value is broadcast, so its dimensions are aligned from the last one.
    aligned = zip(reversed(kept), reversed(new.shape), strict=False)
    varying = {dim for dim, size in aligned if size != 1}
    sliced = [dim for dim in kept if isinstance(entries[dim], slice)]
    return [dim for dim in sliced if old.shape[dim] == 1 and dim not in varying]
