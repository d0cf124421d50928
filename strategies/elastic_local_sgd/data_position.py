"""Move the training data of a recovered replica to where it would be had the replica never been away."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from lightning.fabric.utilities.data import has_iterable_dataset, sized_len
from lightning.pytorch.utilities import rank_zero_info
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from torch.utils.data import DataLoader

from lightning_sgd._lightning import position
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.strategies.elastic_local_sgd.events import NAME

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

SLOW_SECONDS = 2.0


class DataPosition:
    """Lets the data loader follow a fit loop that has jumped ahead."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self._origin: tuple[int, int] | None = None  # the loader's epoch and batch, while it lags
        self._state: dict[str, int] | None = None
        self._is_first = True

    def state_dict(self) -> dict[str, int] | None:
        """Return the state of a ``ResumableDataLoader``, with which a peer needs to read no batches."""
        loader = self._resumable
        return None if loader is None else self._state or loader.state_dict()

    def before_jump(self, state: dict[str, int] | None) -> None:
        """Note where the loader is, and the peer's :meth:`state_dict`."""
        trainer, self._state = self.trainer, state
        # A resumed loop counts batches that a loader without a state has never delivered.
        if self._is_first and trainer.ckpt_path and not all(map(_is_stateful, self._loaders)):
            self._origin = (-1, 0)
        self._origin = self._origin or (trainer.current_epoch, position.num_batches_read(trainer))

    def seek(self) -> None:
        """Move the loader to the loop's batch. It may take long, so call it when no peer is waiting."""
        origin, state = self._origin, self._state
        self._origin, self._state, self._is_first = None, None, False
        if origin is None:
            return
        trainer, (epoch, num_read) = self.trainer, origin
        target = position.num_batches_read(trainer)
        if (loader := self._resumable) is not None and state is not None:
            loader.load_state_dict(state)
            position.restart_batches(trainer, num_skipped=target)
            return
        began = time.monotonic()
        if epoch != trainer.current_epoch or num_read > target:
            if trainer.num_training_batches < math.inf and any(map(_is_stream, self._loaders)):
                self._skip_epochs(epoch, num_read)
            position.restart_batches(trainer)
            num_read = 0
        position.discard_batches(trainer, target - num_read)
        if (seconds := time.monotonic() - began) > SLOW_SECONDS:
            rank_zero_info(
                f"{NAME}: skipping the batches that this replica missed took {seconds:.0f} s, which makes it late for "
                "the next round. Use `lightning_sgd.ResumableDataLoader`, or a stream with a `state_dict`."
            )

    def _skip_epochs(self, epoch: int, num_read: int) -> None:
        trainer = self.trainer
        length, missed = int(trainer.num_training_batches), range(epoch + 1, trainer.current_epoch)
        if epoch >= 0:
            position.discard_batches(trainer, length - num_read)
        for _ in missed:  # one by one, because Lightning drops a prefetched batch in each
            position.restart_batches(trainer)
            position.discard_batches(trainer, length)

    @property
    def _loaders(self) -> list[Any]:
        return CombinedLoader(self.trainer.train_dataloader).flattened

    @property
    def _resumable(self) -> ResumableDataLoader[Any] | None:
        loader, *others = self._loaders
        return loader if isinstance(loader, ResumableDataLoader) and not others else None


def _is_stateful(loader: object) -> bool:
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def _is_stream(loader: object) -> bool:
    """Tell whether an epoch may continue where the last one was cut off."""
    is_sized = sized_len(loader) is not None
    if not isinstance(loader, DataLoader):
        return _is_stateful(loader) or not is_sized
    if not has_iterable_dataset(loader):
        return not is_sized  # an endless sampler
    # New workers start from new copies of the dataset.
    keeps_dataset = loader.persistent_workers or not loader.num_workers
    return _is_stateful(loader) or (keeps_dataset and not is_sized)
