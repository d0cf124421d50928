"""Save the global RNG states, and restore them at the right point of a resumed run."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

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
    python, numpy = random.getstate(), np.random.get_state()  # noqa: NPY002  # as above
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
    already drawn that seed, so the states are restored afterwards, at the first batch. For a checkpoint between epochs,
    they are restored before the iterator is created.

    Args:
        checkpoint: As Lightning reads it; tells whether it was written between two epochs.
    """

    def __init__(
        self, trainer: Trainer, states: Mapping[str, Any], checkpoint: Mapping[str, Any]
    ) -> None:
        self.states, self._device = states, trainer.strategy.root_device
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        progress = loop.get("epoch_loop.batch_progress", {})
        self.is_between_epochs = bool(progress.get("is_last_batch", False))
        self._patches = Patches()
        if self.is_between_epochs:
            self._restore_before_iterators(trainer)

    def on_first_batch(self) -> None:
        """Restore the states of a mid-epoch checkpoint and remove the hooks."""
        if not self.is_between_epochs:
            set_random_states(self.states, self._device)
        self.release()

    def release(self) -> None:
        """Remove the hooks from the trainer."""
        self._patches.remove()

    def _restore_before_iterators(self, trainer: Trainer) -> None:
        loop = trainer.fit_loop.epoch_loop

        def process_dataloader(process: Callable[[object], object], dataloader: object) -> object:
            # The last call of the strategy before the first iterator. Loaders of a validation come later.
            if trainer.training:
                set_random_states(self.states, self._device)
            return process(dataloader)

        def on_run_start(start: Callable[[Any], None], data_fetcher: Any) -> None:
            # A checkpoint of the validation after the last batch: Lightning ends the old epoch without a batch, and
            # creates a second iterator under the condition that its own method has; 2.5.2 lacks the second part.
            if not loop.restarting and not getattr(trainer.fit_loop, "is_resuming", False):
                set_random_states(self.states, self._device)
            start(data_fetcher)

        # Lightning has no hook before an iterator is created.
        self._patches.wrap(trainer.strategy, "process_dataloader", process_dataloader)
        self._patches.wrap(loop, "on_run_start", on_run_start)
