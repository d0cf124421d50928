"""Keep a job able to save between a scheduler's signal and its SIGKILL."""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import ref

import torch
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._lightning.checkpoints import after_writes
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.signals import after_signal_registration, requeue_signal
from lightning_sgd._system import loader_workers
from lightning_sgd.strategies._stopping.signal_notes import SignalNotes, handled_user_signals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

GRACE_SECONDS = 30
"""What torchrun, SLURM and Kubernetes allow by default."""


class GracePeriod:
    """Notes an early SIGTERM, keeps the loader workers alive, and warns if a run may not get its last checkpoint."""

    _contexts: tuple[tuple[ref[Any], Any], ...] = ()  # a reloaded loader must be freed

    def __init__(self) -> None:
        self._patches = Patches()
        self._early_signals: SignalNotes | None = None

    def note_early_signals(self, trainer: Trainer, *, is_shared: bool) -> None:
        """Note a SIGTERM that comes before the training, to which the ranks react once that has begun."""

        def install() -> None:
            self._early_signals = SignalNotes(trainer, is_shared=is_shared)
            self._early_signals.install_for_sigterm()

        after_signal_registration(trainer, self._patches, install)

    def take_early_signals(self) -> SignalNotes | None:
        """Return the notes of :meth:`note_early_signals`, only once; there are none in a finder's trial."""
        signals, self._early_signals = self._early_signals, None
        return signals

    def shield_workers(self, trainer: Trainer, iterable: object) -> None:
        """Let the workers of a loader, or of those that it wraps, outlive the signals to which the ranks react."""
        requeue = requeue_signal(trainer)
        signals = {
            signal.SIGTERM,
            signal.SIGINT,
            requeue or signal.SIGTERM,
            *handled_user_signals(),
        }
        if signals != loader_workers.shielded_signals:  # or each reload would add a patch
            self._patches.replace(loader_workers, "shielded_signals", signals)
        for loader in loader_workers.loaders_with_workers(iterable):
            context = loader.multiprocessing_context
            if (context or multiprocessing).get_start_method() not in loader_workers.START_METHODS:
                continue
            if context is not None:
                self._contexts = (ref(loader), context), *self._contexts
                loader.multiprocessing_context = loader_workers.shielded_context(context)
            # A context would make torch reject a copy of the loader's settings without workers.
            elif torch.multiprocessing.Process is multiprocessing.Process:
                self._patches.replace(torch.multiprocessing, "Process", loader_workers.Process)

    def time_saves(self, trainer: Trainer, *, has_folders: bool) -> None:
        """Warn once if a checkpoint takes longer than the usual grace period.

        Args:
            has_folders: Whether ``save_distributed_checkpoint`` is there, and is not set yet.
        """
        has_warned = False

        def compare(begin: float) -> None:
            nonlocal has_warned
            if (seconds := time.monotonic() - begin) > GRACE_SECONDS and not has_warned:
                has_warned = True
                other = ", or set `save_distributed_checkpoint=True`" if has_folders else ""
                rank_zero_warn(
                    f"Saving a checkpoint took {seconds:.0f} s, but torchrun, SLURM and Kubernetes kill a job "
                    f"{GRACE_SECONDS} s after SIGTERM by default, so OnExceptionCheckpoint would not finish. Raise "
                    f"that time, as with `torchrun --shutdown-timeout`{other}."
                )

        def save(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            begin = time.monotonic()
            original(*args, **kwargs)
            after_writes(trainer.strategy.checkpoint_io, partial(compare, begin))

        if _saves(trainer):
            self._patches.wrap(trainer, "save_checkpoint", save)

    def remove(self) -> None:
        """Restore the trainer and the loaders."""
        self._patches.remove()
        contexts, self._contexts = self._contexts, ()
        for reference, context in contexts:
            if (loader := reference()) is not None:
                loader.multiprocessing_context = context if loader.num_workers else None
        if (signals := self.take_early_signals()) is not None:
            signals.abandon()


def _saves(trainer: Trainer) -> bool:
    return any(is_instance(x, OnExceptionCheckpoint) for x in trainer.checkpoint_callbacks)
