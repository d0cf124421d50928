"""Which drawn sample each row of a batch belongs to, and how that travels with the batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate, default_convert
from torch.utils.data._utils.pin_memory import pin_memory

from lightning_sgd._capture.collate_follower import CollateFollower
from lightning_sgd._capture.owners import Layouts
from lightning_sgd._tensors.batches import map_leaves
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.samples import packed_lengths, varying_lengths

UNKNOWN = -math.inf
"""In place of a score: keep the old one."""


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
    """

    def __init__(self, collate: Callable[[Any], Any], gets_batches: bool = False) -> None:
        self.gets_batches = gets_batches
        # Workers prefetch while the loader's own function is wrapped, and the first draw may measure all scores by it.
        inner: Any = collate
        self.collate: Callable[[Any], Any] = (
            inner.collate if isinstance(inner, FollowedCollate) else inner
        )

    def __call__(self, items: Any) -> FollowedBatch:
        """Collate items that a data set returned for the indices of a batch."""
        if self.collate is default_collate:
            return FollowedBatch(self.collate(items), BatchRows(len(items)))
        if self.gets_batches or not isinstance(items, list):  # as from `__getitems__`
            batch = self.collate(items)
            is_known = batch is items or self.collate is default_convert
            return FollowedBatch(batch, BatchRows(0, is_known=is_known))
        num, lengths, follower = len(items), varying_lengths(items), CollateFollower(items)
        with follower:
            batch = self.collate(items)
        if batch is None or num == 1:
            return FollowedBatch(batch, BatchRows(num))
        unpacked = _unpacked(batch)
        order = follower.order_of(unpacked)
        if follower.merges:
            return FollowedBatch(batch, BatchRows(num, problem="rows that mix several samples"))
        if order is None:
            return FollowedBatch(batch, BatchRows(num, is_known=False, lengths=lengths))
        layouts, lengths = (
            follower.layouts(unpacked, order),
            {k: x[order] for k, x in lengths.items()},
        )
        rows = None if order == list(range(num)) else tuple(order)
        return FollowedBatch(batch, BatchRows(num, rows, layouts=layouts, lengths=lengths))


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
