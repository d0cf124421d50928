"""Load the training data anew in every epoch, with another batch size."""

from __future__ import annotations

from typing import Any

from lightning.pytorch import Trainer

from lightning_sgd._validation import Words, expect


class ReloadedData:
    """The batch size of a data module, or of a module with data of its own, during a run.

    Args:
        trainer: Before it asks for the first loader.

    Raises:
        ValueError: If there is no attribute ``batch_size`` to change.
    """

    def __init__(self, trainer: Trainer) -> None:
        # Attributes that connectors and users set, of which the classes say nothing.
        any_trainer: Any = trainer
        self._trainer = any_trainer
        sources = any_trainer.datamodule, any_trainer.lightning_module
        found: Any = next(
            (x for x in sources if isinstance(getattr(x, "batch_size", None), int)), None
        )
        got = Words("'reload' for data without the attribute `batch_size`")
        remedy = (
            "Add it to the data module and use it in `train_dataloader`, or set mode='accumulate'."
        )
        expect(found is not None, "mode", "'accumulate'", got, remedy)
        self._source = found
        self._batch_size: int = found.batch_size
        self._interval: int = self._trainer.reload_dataloaders_every_n_epochs
        self._trainer.reload_dataloaders_every_n_epochs = 1

    def multiply(self, factor: int) -> None:
        """Load batches of so many times the first size from the next epoch on."""
        self._source.batch_size = factor * self._batch_size

    def restore(self) -> None:
        """Restore the batch size, and the interval at which the trainer loads the data."""
        self._source.batch_size = self._batch_size
        self._trainer.reload_dataloaders_every_n_epochs = self._interval
