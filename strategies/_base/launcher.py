"""Start processes, and tell the first one afterwards how far they have trained."""

from __future__ import annotations

from typing import Any

from lightning.fabric.strategies.launchers.multiprocessing import _disable_module_memory_sharing
from lightning.pytorch import Trainer
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.strategies.launchers import _MultiProcessingLauncher

KEY = "lightning_sgd_progress"


class ProgressLauncher(_MultiProcessingLauncher):
    """Restores ``trainer.global_step`` and ``trainer.current_epoch`` in the process that called ``fit``.

    Lightning brings back weights and metrics, and leaves these at 0.
    """

    def _wrapping_function(self, *args: Any, **kwargs: Any) -> None:
        # Pickled CPU tensors arrive in shared memory, so all ranks would update the same weights.
        # Lightning copies them only for "spawn".
        on_cpu = isinstance(self._strategy.accelerator, CPUAccelerator)
        if self._start_method == "forkserver" and on_cpu:
            _disable_module_memory_sharing(self._strategy.lightning_module)
        super()._wrapping_function(*args, **kwargs)

    def get_extra_results(self, trainer: Trainer) -> dict[str, Any]:
        """Return what Lightning sends back, and the progress."""
        progress = [each.state_dict() for each in _progress(trainer)]
        return {**super().get_extra_results(trainer), KEY: progress}

    def update_main_process_results(self, trainer: Trainer, extra: dict[str, Any]) -> None:
        """Restore what was sent back."""
        super().update_main_process_results(trainer, extra)
        for each, state in zip(_progress(trainer), extra[KEY], strict=True):
            each.load_state_dict(state)


def _progress(trainer: Trainer) -> list[Any]:
    """List the objects from which Lightning computes steps and epochs."""
    epoch_loop = trainer.fit_loop.epoch_loop
    return [
        trainer.fit_loop.epoch_progress,
        epoch_loop.batch_progress,
        epoch_loop.automatic_optimization.optim_progress,
        epoch_loop.manual_optimization.optim_step_progress,
    ]
