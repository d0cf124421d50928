"""Base class for data modules that resume mid-epoch."""

from __future__ import annotations

from typing import Any, TypeVar

from lightning.pytorch import LightningDataModule

from lightning_sgd.data.hyperparameters import DistinctHyperparameters
from lightning_sgd.data.resumable import ResumableDataLoader

T = TypeVar("T")


class ResumableDataModule(DistinctHyperparameters, LightningDataModule):
    """Checkpoint the position within the epoch, as part of the data module's state."""

    def __init__(self) -> None:
        super().__init__()
        self._position: dict[str, int] | None = None

    def setup(self, stage: str) -> None:
        """Forget the position of an earlier fit; Lightning restores one after this."""
        if stage == "fit":
            self._position = None

    def state_dict(self) -> dict[str, Any]:
        """Save the position within the epoch."""
        loader = self._running_loader()
        return loader.state_dict() if isinstance(loader, ResumableDataLoader) else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Keep the position for the next training loader."""
        self._position = state_dict or None

    def _resumed(self, loader: ResumableDataLoader[T]) -> ResumableDataLoader[T]:
        """Let a new training loader continue where the checkpoint was written."""
        if self._position is not None and self._running_loader() is None:
            loader.load_state_dict(self._position)
        return loader

    def _running_loader(self) -> object:
        return self.trainer.train_dataloader if self.trainer is not None else None

    def _ranks(self) -> tuple[int, int]:
        """Return the data-parallel world size and this process's rank."""
        sharding = self.trainer.distributed_sampler_kwargs if self.trainer is not None else None
        return (sharding["num_replicas"], sharding["rank"]) if sharding else (1, 0)
