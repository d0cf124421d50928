"""Measure whether the rows of a ``collate_fn`` follow its samples, where they cannot be traced to them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from enum import Enum, auto
from typing import Any, TypeAlias

import numpy as np

from lightning_sgd._capture.row_values import as_array
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.batches import clone_batch, is_column, leaves

Collate: TypeAlias = Callable[[Any], Any]
StateKeeper: TypeAlias = Callable[[Collate], AbstractContextManager[Any]]
"""Restores what an additional call of a ``collate_fn`` changes."""


class RowOrder(Enum):
    """What happens to the rows of a batch when its samples are reversed."""

    FOLLOWS = auto()
    DIFFERS = auto()
    """The same rows come in another order than the reverse, as after sorting."""
    UNKNOWN = auto()
    """The rows are all equal, or their values change, as with random augmentations."""


def global_generators_kept(_: Collate) -> AbstractContextManager[None]:
    """Restore the generators of Python, NumPy and torch."""
    return random_states_kept([])


class OrderProbe:
    """Collates the batches number 1, 2, 4, 8, … of those that it is given a second time, in reverse order.

    One batch would not do, because a sort leaves samples of equal length in their order.

    Attributes:
        order: What the batches so far have shown.
    """

    def __init__(self, collate: Collate, state_kept: StateKeeper) -> None:
        self._collate = collate
        self._state_kept = state_kept
        self._num_batches = 0
        self.order = RowOrder.UNKNOWN

    def observe(self, items: list[Any], batch: Any) -> None:
        """Examine a batch if that is due; ``items`` are its samples as they were before the collation."""
        self._num_batches += 1
        if self._num_batches.bit_count() > 1 or self.order is RowOrder.DIFFERS:
            return
        try:
            with self._state_kept(self._collate):
                reverse = self._collate(clone_batch(items[::-1]))
                found = _compare(batch, reverse, len(items))
        except Exception:  # as when the first call has taken the samples apart
            return
        if found is not RowOrder.UNKNOWN:
            self.order = found


def _compare(batch: Any, reverse: Any, num_rows: int) -> RowOrder:
    """Let the largest field decide that shows anything, since a small one may match by chance."""
    others = dict(leaves(reverse))
    shown = []
    for place, leaf in leaves(batch):
        one = _values(leaf)
        other = _values(others.get(place))
        if one is None or other is None or one.shape != other.shape:
            continue
        for dim in np.flatnonzero(np.equal(one.shape, num_rows)).tolist():
            order = _compare_rows(_rows(one, dim), _rows(other, dim))
            if order is not RowOrder.UNKNOWN:
                shown.append((one.size, order is RowOrder.FOLLOWS))
    if not shown:
        return RowOrder.UNKNOWN
    _, follows = max(shown)
    return RowOrder.FOLLOWS if follows else RowOrder.DIFFERS


def _values(leaf: Any) -> Any:
    return np.array(leaf) if is_column(leaf) else as_array(leaf)


def _rows(values: Any, dim: int) -> list[bytes]:
    return [row.tobytes() for row in np.moveaxis(values, dim, 0)]


def _compare_rows(rows: list[bytes], reverse: list[bytes]) -> RowOrder:
    if rows == reverse[::-1]:
        return RowOrder.UNKNOWN if rows == reverse else RowOrder.FOLLOWS
    return RowOrder.DIFFERS if sorted(rows) == sorted(reverse) else RowOrder.UNKNOWN
