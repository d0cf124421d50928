"""Which drawn sample each row of a batch belongs to, and how that travels with the batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from operator import and_
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate, default_convert
from torch.utils.data._utils.pin_memory import pin_memory

from lightning_sgd._capture.collate_order import (
    OrderProbe,
    RowOrder,
    StateKeeper,
    global_generators_kept,
)
from lightning_sgd._capture.follower import Candidates, Follower, Origin
from lightning_sgd._capture.owners import Layouts
from lightning_sgd._capture.row_values import Matches, matches_by_value, resolved, value_leaves
from lightning_sgd._tensors.batches import children, map_leaves
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.samples import packed_lengths, varying_lengths

_PLAIN = frozenset({int, float, complex, bool, str, bytes, type(None)})
_MAX_DEPTH = 8
_MAX_PARTS = 64

UNKNOWN = -math.inf
"""In place of a score: keep the old one."""
MIXED = "rows that mix several samples"
REORDERED = "rows in another order than its samples, which cannot be traced to them"
REMEDIES = {
    MIXED: "mix samples in `on_after_batch_transfer`, for example in a subclass of the module",
    REORDERED: "sort in `training_step`, or encode the texts in the data set and only pad them in `collate_fn`",
}


class CollateFollower(Follower):
    """Follow the tensors and objects of items by their identity; what passes through other libraries, by value."""

    def __init__(self, items: list[Any]) -> None:
        super().__init__()
        self.num_items = len(items)
        self.merges = False
        self.is_ambiguous = False
        """Whether the values of the rows, such as their labels, would fit another order too."""
        # A collate may take its items apart.
        self.items = [_shallow(item) for item in items]
        # The objects themselves are kept as well, because identities are only unique among living ones.
        self._parts: dict[int, tuple[Any, Origin]] = {}
        for position, item in enumerate(items):
            own = Origin((1 << position,))
            for each in _parts(item):
                known = self._parts.get(id(each))
                origin = own if known is None else Origin((known[1].rows[0] | 1 << position,))
                self._parts[id(each)] = each, origin

    @property
    def has_shared_parts(self) -> bool:
        """Whether several items hold the same object, as two draws of a sample may."""
        return any(origin.rows[0].bit_count() > 1 for _, origin in self._parts.values())

    def origin(self, value: Any) -> Origin | None:
        """Return where a tensor, or any other part of an item, comes from."""
        known = self._parts.get(id(value))
        return self.origins.get(value) or (known and known[1])

    def order_of(self, batch: Any) -> list[int] | None:
        """Find the position of the item of each row; ``None`` if that cannot be told."""
        evidence = list(self._evidence(batch))
        if self.merges:
            return None
        lists = [
            rows if len(rows) <= self.num_items else tuple(dict.fromkeys(rows)) for rows in evidence
        ]
        if len({len(rows) for rows in lists}) > 1:
            # Pieces of several sizes, such as the boxes of each image; of images without a box there is no piece.
            lists = [tuple(dict.fromkeys(rows)) for rows in lists]
            longest = max(map(len, lists))
            lists = [rows for rows in lists if len(rows) == longest]
        found = [reduce(and_, rows) for rows in zip(*lists, strict=True)] if lists else None
        if found is not None and 0 in found:
            self.merges = True
            return None
        if found is not None and all(rows & (rows - 1) == 0 for rows in found):
            return [rows.bit_length() - 1 for rows in found]
        return self._order_by_value(batch, found)

    def _order_by_value(self, batch: Any, found: Sequence[Candidates] | None) -> list[int] | None:
        # Items that are None, as of broken files, are what collates leave out.
        present = [position for position, item in enumerate(self.items) if item is not None]
        if not present:
            return None
        items = [self.items[position] for position in present]
        values = [dict(value_leaves(item)) or {(): item} for item in items]
        matches: Matches | None = None
        if found is not None:
            rows = [[candidates >> each & 1 for each in present] for candidates in found]
            matches = np.array(rows, dtype=bool)
        by_value = matches_by_value(values, batch, None if matches is None else len(matches))
        if matches is None:
            matches = by_value
        elif by_value is not None and (matches & by_value).any(1).all():
            matches = matches & by_value
        if matches is None:
            return None
        self.is_ambiguous = bool((matches.sum(1) > 1).any())
        order = resolved(matches, values)
        return None if order is None else [present[each] for each in order]

    def _evidence(self, value: Any, depth: int = 0) -> Iterator[tuple[Candidates, ...]]:
        """Iterate over the rows of everything in the batch whose rows are known."""
        if type(value) in _PLAIN or depth > _MAX_DEPTH:
            return
        if isinstance(value, Tensor):
            origin = self.origin(value)
            if origin is not None and origin.merges:
                self.merges = True
            elif origin is not None and origin.dim is not None and all(origin.rows):
                yield origin.rows
            return
        if isinstance(value, (list, tuple)) and value:
            owners = [self._owner(each) for each in value]
            if all(owners):
                yield tuple(owners[:1] if len(set(owners)) == 1 else owners)
                return
        for each in children(value).values():
            yield from self._evidence(each, depth + 1)

    def _owner(self, value: Any, depth: int = 0) -> Candidates:
        """Return the items to which a part of the batch may belong as a whole; 0 for none."""
        if type(value) in _PLAIN or depth > _MAX_DEPTH:
            return 0
        origin = self.origin(value)
        if origin is not None:
            return 0 if origin.dim is not None or origin.merges else origin.rows[0]
        if isinstance(value, Tensor):
            return 0
        owners = [
            owner for each in children(value).values() if (owner := self._owner(each, depth + 1))
        ]
        return reduce(and_, owners) if owners else 0


def _shallow(item: Any) -> Any:
    if isinstance(item, Mapping):
        return dict(item)
    return list(item) if type(item) is list else item


def _parts(item: Any) -> list[Any]:
    """Return an item and what is in it, up to a limit, where its identity says where it comes from."""
    found: list[Any] = []
    level = [item]
    for _ in range(_MAX_DEPTH):
        level = [each for each in level if type(each) not in _PLAIN]
        found += level
        if len(found) > _MAX_PARTS:
            return found[:_MAX_PARTS]
        containers = [
            each for each in level if type(each) is not Tensor and not _is_list_of_plain(each)
        ]
        if not containers:
            return found
        level = [part for each in containers for part in children(each).values()]
    return found


def _is_list_of_plain(value: Any) -> bool:
    return type(value) is list and (not value or type(value[0]) in _PLAIN)


@dataclass(frozen=True, slots=True)
class BatchRows:
    """The samples of the rows of a batch, as positions in the list of drawn samples.

    Attributes:
        num_items: How many samples the ``collate_fn`` got.
        order: Position of the sample of each row; ``None`` where every sample has one row, in the order of the draw.
        is_known: Whether that was found out, not assumed.
        problem: Why the rows cannot be assigned to samples; empty where they can.
        layouts: The rows that the elements of ragged or time-first tensors belong to.
        lengths: Of each row's sample before padding, for the fields in which they differ.
    """

    num_items: int
    order: tuple[int, ...] | None = None
    is_known: bool = True
    problem: str = ""
    layouts: Layouts = field(default_factory=dict, compare=False, repr=False)
    lengths: Mapping[str, Tensor] = field(default_factory=dict, compare=False, repr=False)

    def __len__(self) -> int:
        return self.num_items if self.order is None else len(self.order)

    def for_draw(self, num_drawn: int) -> BatchRows:
        """Return these rows, or one per sample if ``__getitems__`` built the batch, which keeps the order."""
        return self if self.num_items == num_drawn else BatchRows(num_drawn)

    def of_rows(self, values: Tensor) -> Tensor:
        """Select the value of each row from one value per drawn sample."""
        return values if self.order is None else values[self._index(values)]

    def of_samples(self, values: Tensor, missing: float) -> Tensor:
        """Assign the values of the rows to the drawn samples.

        Args:
            missing: For samples without a row. A sample with several rows gets their mean.
        """
        if self.order is None:
            return values
        index = self._index(values)
        sums = values.new_zeros(self.num_items).index_add_(0, index, values)
        counts = values.new_zeros(self.num_items).index_add_(0, index, torch.ones_like(values))
        return torch.where(counts > 0, sums / counts, missing)

    def _index(self, like: Tensor) -> Tensor:
        return upload(torch.tensor(self.order, dtype=torch.int64), like.device)


@dataclass(slots=True)
class FollowedBatch:
    """A batch on its way from a worker, with its rows."""

    batch: Any
    rows: BatchRows

    def pin_memory(self) -> FollowedBatch:
        """Pin the batch; the thread of the data loader calls this."""
        pinned = pin_memory(self.batch)
        return FollowedBatch(pinned, self.rows)


class FollowedCollate:
    """Call a ``collate_fn``, and find out which sample each row of its batch belongs to.

    Args:
        gets_batches: Whether the data set returns whole batches instead of samples.
        state_kept: Surrounds the additional calls that test the order of rows that cannot be traced.
    """

    def __init__(
        self,
        collate: Callable[[Any], Any],
        gets_batches: bool = False,
        state_kept: StateKeeper = global_generators_kept,
    ) -> None:
        self.gets_batches = gets_batches
        # Workers prefetch while the loader's own function is wrapped, and the first draw may measure all scores by it.
        inner: Any = collate
        self.collate: Callable[[Any], Any] = (
            inner.collate if isinstance(inner, FollowedCollate) else inner
        )
        self._probe = OrderProbe(self.collate, state_kept)

    def __call__(self, items: Any) -> FollowedBatch:
        """Collate items that a data set returned for the indices of a batch."""
        if self.collate is default_collate:
            return FollowedBatch(self.collate(items), BatchRows(len(items)))
        if self.gets_batches or not isinstance(items, list):  # as from `__getitems__`
            batch = self.collate(items)
            is_known = batch is items or self.collate is default_convert
            return FollowedBatch(batch, BatchRows(0, is_known=is_known))
        num = len(items)
        lengths = varying_lengths(items)
        follower = CollateFollower(items)
        with follower:
            batch = self.collate(items)
        if batch is None or num == 1:
            return FollowedBatch(batch, BatchRows(num))
        unpacked = _unpacked(batch)
        order = follower.order_of(unpacked)
        if follower.merges:
            return FollowedBatch(batch, BatchRows(num, problem=MIXED))
        if order is None or (follower.is_ambiguous and order == list(range(num))):
            self._probe.observe(follower.items, batch)
            if self._probe.order is RowOrder.DIFFERS:
                return FollowedBatch(batch, BatchRows(num, is_known=False, problem=REORDERED))
        if order is None:
            is_known = self._probe.order is RowOrder.FOLLOWS
            return FollowedBatch(batch, BatchRows(num, is_known=is_known, lengths=lengths))
        layouts = follower.layouts(unpacked, order)
        lengths = {k: x[order] for k, x in lengths.items()}
        if layouts and follower.has_shared_parts:
            batch = _with_distinct_tensors(batch)
        rows = None if order == list(range(num)) else tuple(order)
        return FollowedBatch(batch, BatchRows(num, rows, layouts=layouts, lengths=lengths))


def _with_distinct_tensors(batch: Any) -> Any:
    """Replace each repetition of a tensor by an alias, because the step's trace goes by identity."""
    seen: set[int] = set()

    def distinct(leaf: Any) -> Any:
        is_repeated = isinstance(leaf, Tensor) and id(leaf) in seen
        seen.add(id(leaf))
        return leaf.detach() if is_repeated and not leaf.requires_grad else leaf

    return map_leaves(distinct, batch)


def _unpacked(batch: Any) -> Any:
    """Give each sequence of a padding-free batch a row of its own, to compare it with the samples."""
    lengths = packed_lengths(batch)
    if lengths is None or len(lengths) == 1:
        return batch
    sizes = lengths.tolist()

    def unpack(leaf: Any) -> Tensor | None:
        is_packed = isinstance(leaf, Tensor) and leaf.shape[:2] == (1, sum(sizes))
        return pad_sequence(leaf[0].split(sizes), batch_first=True) if is_packed else None

    return map_leaves(unpack, batch)
