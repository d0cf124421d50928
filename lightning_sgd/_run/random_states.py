"""Save the global RNG states, and restore them at the right point of a resumed run."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from lightning_sgd._lightning.loops import (
    forget_interrupted_validation,
    reloads_loaders,
    validation_loaders,
)
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.devices import torch_generators_kept, with_generator

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def random_states(device: torch.device | None = None) -> dict[str, Any]:
    """Return the states of the global random generators as tensors, numbers and lists.

    Args:
        device: Its generator is included under the name of its type. By default the current device of the accelerator,
            if this process has initialized it.
    """
    numpy_state: Any = np.random.get_state()  # noqa: NPY002  # the generator that others draw from
    name, keys, *rest = numpy_state
    version, numbers, gauss = random.getstate()
    # Tensors, because a checkpoint takes longer to write with hundreds of single numbers.
    states: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "numpy": [name, torch.from_numpy(keys.astype(np.int64)), *rest],
        "python": [version, torch.tensor(numbers), gauss],
    }
    for each in with_generator([device or _device_in_use()]):
        states[each.type] = torch.get_device_module(each).get_rng_state(each)
    return states


def set_random_states(states: Mapping[str, Any], device: torch.device | None = None) -> None:
    """Restore :func:`random_states`; the state of another type of device is ignored."""
    device = device or _device_in_use()
    torch.set_rng_state(states["torch"])
    name, keys, *rest = states["numpy"]
    np.random.set_state((name, keys.numpy().astype(np.uint32), *rest))  # noqa: NPY002  # as above
    version, numbers, gauss = states["python"]
    random.setstate((version, tuple(torch.as_tensor(numbers).tolist()), gauss))
    if device.type in states:
        torch.get_device_module(device).set_rng_state(states[device.type], device)


@contextmanager
def random_states_kept(devices: Iterable[torch.device]) -> Iterator[None]:
    """Restore the generators of Python, NumPy, the CPU and these devices afterwards, also after an exception.

    Lightning's ``isolate_rng`` omits MPS, initializes every GPU, and has no ``finally``.
    """
    python = random.getstate()
    numpy = np.random.get_state()  # noqa: NPY002  # as above
    try:
        with torch_generators_kept(devices):
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)  # noqa: NPY002  # as above


def _device_in_use() -> torch.device:
    accelerator = torch.accelerator.current_accelerator() or torch.device("cpu")
    is_initialized = getattr(torch.get_device_module(accelerator), "is_initialized", bool)
    return accelerator if is_initialized() else torch.device("cpu")


class PendingRandomStates:
    """Random states of a checkpoint, restored at the right moment after loading.

    Creating a dataloader iterator draws a seed for its workers. For a mid-epoch checkpoint, the original run had
    already drawn that seed, so the states are restored afterwards, by the first batch. For a checkpoint between epochs,
    they are restored before the iterator is created, and for one at the start of an epoch, before its first batch is
    fetched. A validation that was interrupted starts from them, and passes its own on.

    Args:
        checkpoint: As Lightning reads it; tells where in an epoch it was written.
        fetches_as_before: Tells whether the loaders continue without drawing a seed. Then the states are restored
            before the first fetch, whose augmentations draw from them.
    """

    def __init__(
        self,
        trainer: Trainer,
        states: Mapping[str, Any],
        checkpoint: Mapping[str, Any],
        fetches_as_before: Callable[[], bool],
    ) -> None:
        self._fetches_as_before = fetches_as_before
        self.states = states
        self._device = trainer.strategy.root_device
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        progress = loop.get("epoch_loop.batch_progress", {})
        epochs = loop.get("epoch_progress", {}).get("total", {})
        self.is_between_epochs = bool(progress.get("is_last_batch", False))
        is_in_epoch = epochs.get("started", 0) > epochs.get("processed", 0)
        current = progress.get("current", {})
        self._is_before_batches = is_in_epoch and not current.get("ready", 1)
        self._is_between_batches = current.get("ready") == current.get("processed")
        self._is_restored = False
        self._patches = Patches()
        self._restore_in_time(trainer)

    def current(self) -> Mapping[str, Any]:
        """Return the states to save before the first batch."""
        return random_states(self._device) if self._is_restored else self.states

    def on_first_batch(self) -> None:
        """Restore the states of a mid-epoch checkpoint and remove the hooks."""
        if not self._is_restored:
            self._restore()
        self.release()

    def release(self) -> None:
        """Remove the hooks from the trainer."""
        self._patches.remove()

    @property
    def _precede_fetch(self) -> bool:
        """Whether the states are those from which the next fetch starts."""
        return self._is_before_batches or (self._is_between_batches and self._fetches_as_before())

    def _restore(self) -> None:
        set_random_states(self.states, self._device)
        self._is_restored = True

    def _restore_in_time(self, trainer: Trainer) -> None:
        loop = trainer.fit_loop.epoch_loop

        def process_dataloader(process: Callable[[object], object], dataloader: object) -> object:
            # The last call of the strategy before the first iterator. Loaders of a validation come later.
            if trainer.training and self.is_between_epochs:
                self._restore()
            return process(dataloader)

        def on_run_start(start: Callable[[Any], None], data_fetcher: Any) -> None:
            # A checkpoint of the validation after the last batch: Lightning ends the old epoch without a batch, and
            # creates a second iterator under the condition that its own method has; 2.5.2 lacks the second part.
            _start_validation_workers(trainer)
            is_next = not loop.restarting and not getattr(trainer.fit_loop, "is_resuming", False)
            # Not restored yet if `estimated_stepping_batches` has set up the data before.
            if self.is_between_epochs and (is_next or not self._is_restored):
                self._restore()
            start(data_fetcher)
            if self._precede_fetch:
                self._restore()

        def validate(run: Callable[[], Any]) -> Any:
            if trainer.sanity_checking:
                return run()
            forget_interrupted_validation(trainer)
            self._restore()
            results = run()
            if self.is_between_epochs:  # the run is now where the original was
                self.release()
            elif not self._precede_fetch:
                self.states = random_states(self._device)
                self._is_restored = False
            return results

        # Lightning has no hook before an iterator is created.
        self._patches.wrap(trainer.strategy, "process_dataloader", process_dataloader)
        self._patches.wrap(loop, "on_run_start", on_run_start)
        self._patches.wrap(loop.val_loop, "run", validate)


def _start_validation_workers(trainer: Trainer) -> None:
    """Start the persistent workers that the original run had: only their first iterator draws a seed."""
    progress = trainer.fit_loop.epoch_loop.val_loop.batch_progress
    is_later = trainer.current_epoch >= (trainer.check_val_every_n_epoch or 1)
    has_validated = trainer.num_sanity_val_steps or progress.total.completed or is_later
    if has_validated and not reloads_loaders(trainer):
        with random_states_kept([]):
            for loader in validation_loaders(trainer):
                if isinstance(loader, DataLoader) and loader.persistent_workers:
                    DataLoader.__iter__(loader)
