"""Follow the rows of a collated batch through code that may reorder, drop or repeat them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._capture.batch_rows import BatchRows
from lightning_sgd._capture.follower import Follower, Origin
from lightning_sgd._tensors.batches import tensors_in


class RowFollower(Follower):
    """Track the rows of a batch through the torch functions called while this mode is active.

    No data is copied. Only an index that selects rows is read from the device.
    """

    def __init__(self, batch: Any, rows: BatchRows) -> None:
        super().__init__()
        self._rows = rows
        origin = Origin(tuple(1 << row for row in range(len(rows))), dim=0)
        for tensor in tensors_in(batch).values():
            is_dense = tensor.layout == torch.strided and not tensor.is_nested
            if is_dense and tensor.shape[:1] == (len(rows),):
                self.origins.set(tensor, origin)

    def rows_of(self, batch: Any) -> BatchRows | None:
        """Return the samples of the rows of the resulting batch, or ``None`` if they cannot be traced."""
        tensors = sorted(tensors_in(batch).values(), key=lambda tensor: -tensor.numel())
        orders = [order for order in map(self._order, tensors) if order]
        if len(self._rows) == 1 or batch is None:
            return self._rows
        if any((origin := self.origin(each)) and origin.merges for each in tensors):
            # MixUp: a row counts as the sample that was in its place.
            if not orders or tuple(range(len(self._rows))) in orders:
                return self._rows
        elif not orders or (len(set(orders)) > 1 and not self._order(tensors[0])):
            return None
        # The inputs decide, as the largest tensor; a hook may leave metadata as it was.
        order = orders[0]
        if (unique := tuple(dict.fromkeys(order))) in orders:  # several views share one target
            order = unique
        layouts = self.layouts(batch, order)
        if order == tuple(range(len(self._rows))):
            return replace(self._rows, layouts={**layouts, **self._rows.layouts})
        before = self._rows.order or range(len(self._rows))
        lengths = {name: each[list(order)] for name, each in self._rows.lengths.items()}
        order = tuple(before[row] for row in order)
        return replace(self._rows, order=order, layouts=layouts, lengths=lengths)

    def _order(self, tensor: Tensor) -> tuple[int, ...] | None:
        origin = self.origin(tensor)
        if origin is None or origin.dim is None or origin.sizes or not all(origin.rows):
            return None
        return tuple(row.bit_length() - 1 for row in origin.rows)
