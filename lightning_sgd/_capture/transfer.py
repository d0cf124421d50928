"""Keep track of the samples of a batch through Lightning's batch-transfer hooks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._capture.batch_rows import BatchRows
from lightning_sgd._capture.follower import Follower, Origin
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.batches import tensors_in

_HOOKS = "on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer"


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


def has_transfer_hooks(trainer: Any) -> bool:
    """Return whether user code sees a batch between the data loader and the training step."""
    owners = trainer.lightning_module, trainer.datamodule
    return any(is_overridden(hook, owner) for hook in _HOOKS for owner in owners)


def around_transfer(
    trainer: Any, patches: Patches, before: Callable[[Any, Any], None], after: Callable[[Any], None]
) -> None:
    """Call ``before(loaded, converted)`` ahead of the hooks, and ``after(batch)`` behind them if there are any."""

    def convert(original: Callable[[Any], Any], batch: Any) -> Any:
        before(batch, converted := original(batch))
        return converted

    def move(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        after(batch := original(*args, **kwargs))
        return batch

    patches.wrap(trainer.precision_plugin, "convert_input", convert)
    if has_transfer_hooks(trainer):
        patches.wrap(trainer.strategy, "batch_to_device", move)


class BatchTransfer:
    """Follows one batch at a time. Not a context manager, because no single call of Lightning spans the hooks."""

    def __init__(self, plugin: str) -> None:
        self._plugin = plugin
        self._follower: RowFollower | None = None
        self._active = ExitStack()
        self._warned = False
        self.rows: BatchRows | None = None
        """The rows of the batch being followed, until :meth:`take`."""

    def begin(self, batch: Any, rows: BatchRows) -> None:
        """Start following a batch, before the first hook."""
        self.rows = rows
        self._follower = RowFollower(batch, rows)
        self._active.enter_context(self._follower)

    def end(self, batch: Any = None) -> None:
        """Stop following, with the result of the last hook or, after an exception, without."""
        follower, self._follower = self._follower, None
        if follower is None:
            return
        self._active.close()
        if (rows := follower.rows_of(batch)) is not None:
            self.rows = rows
        elif not self._warned:
            self._warned = True
            warn_at_user_line(
                f"{self._plugin} cannot tell whether the batch-transfer hooks keep the order of the rows, and assumes "
                "that they do. If they reorder or drop rows, override them in a subclass, and index every tensor of "
                "the batch, as in `x[order]`."
            )

    def take(self) -> BatchRows | None:
        """Return the rows after the hooks, once; ``None`` if no batch was followed."""
        rows, self.rows = self.rows, None
        return rows
