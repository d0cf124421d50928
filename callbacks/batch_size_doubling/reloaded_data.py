"""Reload the training data between epochs with another batch size."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.loops import data_source, discard_train_dataloader
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.data.effective_batch import effective_batch_size

_REMEDY = (
    "Build a new loader from `self.batch_size` or `self.hparams.batch_size` in `train_dataloader`, "
    "or set mode='accumulate'."
)


class ReloadedData:
    """Controls the batch size of the data module, or of a module with its own data, during a run.

    Args:
        factor: Multiple of the initial batch size to start with.
    """

    def __init__(self, trainer: Any, factor: int) -> None:
        self._trainer = trainer  # connectors set attributes that the class does not declare
        source = data_source(trainer)
        modules = trainer.datamodule, trainer.lightning_module
        owners = [x for x in modules if x is not None and (_size(x) or _size(x.hparams))]
        got = Words("'reload' for data without the attribute `batch_size`")
        expect(bool(owners), "mode", "'accumulate'", got, _REMEDY)
        got = Words("'reload' for a loader passed to `fit`")
        expect(source.is_module(), "mode", "'accumulate'", got, _REMEDY)
        self._owner = owners[0]
        self._batch_size = _size(owners[0])
        self._patches = Patches()
        self._patches.replace(trainer, "reload_dataloaders_every_n_epochs", 1)
        self._patches.wrap(trainer.fit_loop, "setup_data", self._load)
        self.multiply(factor)
        if factor > 1:
            # `estimated_stepping_batches` may have loaded the data at the initial size.
            discard_train_dataloader(trainer)

    def multiply(self, factor: int) -> None:
        """Load batches of ``factor`` times the initial size from the next epoch on."""
        self._factor = factor
        if self._batch_size:
            with suppress(AttributeError):  # a read-only property may follow `hparams`
                self._owner.batch_size = factor * self._batch_size

    def verify(self, expected: int) -> None:
        """Raise a ``ValueError`` unless the reloaded data has the expected effective batch size."""
        found = effective_batch_size(self._trainer)
        is_whole_epoch = self._trainer.num_training_batches == 1
        wanted = f"a loader with an effective batch size of {expected} after the reload"
        expect(found == expected or is_whole_epoch, "train_dataloader", wanted, found, _REMEDY)

    def restore(self) -> None:
        """Restore the batch size and the trainer."""
        self.multiply(1)
        self._patches.remove()

    def _load(self, setup_data: Callable[[], None]) -> None:
        trainer = self._trainer
        hparams = self._owner.hparams
        interval = trainer.val_check_interval
        is_within_epoch = isinstance(interval, int) and trainer.check_val_every_n_epoch is not None
        may_exceed_epoch = is_within_epoch and self._factor > 1
        with ExitStack() as undo:
            if self._factor > 1 and (size := _size(hparams)):
                # Only while loading: checkpoints must record the initial size.
                undo.callback(setattr, hparams, "batch_size", size)
                hparams.batch_size = self._factor * size
            if may_exceed_epoch:  # which Lightning rejects
                undo.callback(setattr, trainer, "val_check_interval", interval)
                trainer.val_check_interval = 1
            setup_data()
        if may_exceed_epoch:
            trainer.val_check_batch = min(interval, trainer.num_training_batches)


def _size(holder: object) -> int | None:
    size = getattr(holder, "batch_size", None)
    return size if isinstance(size, int) else None
