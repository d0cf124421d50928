"""Keep a job able to save between a scheduler's signal and its SIGKILL."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._lightning.checkpoints import after_writes
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.signals import requeue_signal
from lightning_sgd._system.loader_workers import WorkerShield

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

GRACE_SECONDS = 30
"""What torchrun, SLURM and Kubernetes allow by default."""


class GracePeriod:
    """Keeps the loader workers alive, and warns if a run that relies on a last checkpoint may not get one."""

    def __init__(self) -> None:
        self._patches, self._workers = Patches(), WorkerShield()
        self._has_warned_of_workers = False

    def shield_workers(self, trainer: Trainer, loader: object) -> None:
        """Let the workers of a loader outlive the signals to which the ranks react."""
        requeue = requeue_signal(trainer)
        signals = {signal.SIGTERM, signal.SIGINT, requeue or signal.SIGTERM}
        is_shielded = self._workers.add(loader, signals)
        if not (is_shielded or self._has_warned_of_workers) and (requeue or _saves(trainer)):
            self._has_warned_of_workers = True
            rank_zero_warn(
                "A signal to the whole job would kill the workers of a DataLoader before a checkpoint is saved. On "
                "Linux, set its `multiprocessing_context` to 'fork' or 'spawn'; elsewhere, use `num_workers=0`."
            )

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

        self._patches.remove()
        if _saves(trainer):
            self._patches.wrap(trainer, "save_checkpoint", save)

    def remove(self) -> None:
        """Restore the trainer and the loaders."""
        self._patches.remove()
        self._workers.remove()


def _saves(trainer: Trainer) -> bool:
    return any(is_instance(x, OnExceptionCheckpoint) for x in trainer.checkpoint_callbacks)
