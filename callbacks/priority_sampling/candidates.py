"""Take the samples that a selection chose from a batch of candidates."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.batches import children, clone_batch, tensors_in, value_at
from lightning_sgd._tensors.samples import packed_lengths, take_rows


def check_selectable(batch: Any, num_rows: int) -> None:
    """Reject batches from which ``selection`` cannot take single samples.

    Raises:
        ValueError: If sequences are packed, or a custom batch object has rows that are not samples.
    """
    is_packed = num_rows > 1 and packed_lengths(batch) is not None
    expected = "one that pads, for `selection`"
    remedy = "Pad the sequences, or remove `selection`."
    expect(not is_packed, "collate_fn", expected, Words("packed sequences"), remedy)
    for place, tensor in tensors_in(batch).items():
        owner = value_at(batch, place[:-1])
        # In a batch of graphs, for example, the rows of one tensor are nodes and those of another are edges.
        is_custom = not isinstance(owner, (Tensor, Mapping, tuple, list))
        if is_dataclass(owner):
            # Its other tensors are constants, unless it is a collection of samples without any rows.
            has_rows = any(each.shape[:1] == (num_rows,) for each in tensors_in(owner).values())
            is_custom = hasattr(owner, "__len__") and not has_rows
        if is_custom and hasattr(owner, "to") and tensor.ndim and len(tensor) != num_rows:
            raise ValueError(
                f"Expected every tensor of {type(owner).__name__} to have one row for each of the {num_rows} samples "
                f"for `selection`, got shape {tuple(tensor.shape)}. Remove `selection` to draw whole batches by "
                "priority."
            )


def take_candidates(batch: Any, rows: Tensor, num_rows: int, is_ragged: bool) -> Any:
    """Select rows of a batch, and recompute what its dataclasses derive from them, such as their length."""
    part = take_rows(batch, rows, num_rows, is_ragged)
    _recompute_fields(part, batch)
    return part


def _recompute_fields(part: Any, whole: Any) -> None:
    now, before = children(part), children(whole)
    if part is whole or now.keys() != before.keys():
        return
    for name in now:
        _recompute_fields(now[name], before[name])
    if not is_dataclass(part) or not hasattr(part, "__post_init__"):
        return
    stale = [
        each.name for each in fields(part) if not each.init and now[each.name] is before[each.name]
    ]
    if not stale:
        return
    fresh = copy.copy(clone_batch(part))  # `__post_init__` may transform the other fields as well
    try:
        fresh.__post_init__()
    except (TypeError, AssertionError) as error:
        raise ValueError(
            f"Expected a batch from which `selection` can take samples, got a {type(part).__name__} whose fields "
            f"{', '.join(stale)} cannot be recomputed. Remove `selection` to draw whole batches by priority."
        ) from error
    for name in stale:
        object.__setattr__(part, name, getattr(fresh, name, None))
