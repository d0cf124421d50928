"""Lightning's handling of SIGTERM, and of SLURM's requeue signal."""

from __future__ import annotations

import signal
import traceback
from collections.abc import Callable
from typing import Any

from lightning.fabric.plugins.environments.slurm import SLURMEnvironment
from lightning.pytorch import Trainer
from lightning.pytorch.utilities.exceptions import SIGTERMException

from lightning_sgd._lightning.namespaces import is_instance, matching
from lightning_sgd._lightning.patches import Patches, assign, require
from lightning_sgd._lightning.plugins import cluster_environment

EXIT_CODE = 128 + signal.SIGTERM
"""What a shell reports of a process that SIGTERM ended: schedulers tell preemption from success by it."""

SIGTERM_HOOK = "_broadcast_sigterm_tensor"
"""Method of ``fit_loop.epoch_loop`` that is called before every batch on several ranks, to learn whether to stop."""


def after_signal_registration(
    trainer: Trainer, patches: Patches, function: Callable[[], object]
) -> None:
    """Call a function once Lightning has installed its handlers, which is before the sanity check."""

    def register(original: Callable[[], None]) -> None:
        original()
        function()

    patches.wrap(require(trainer, "_signal_connector"), "register_signal_handlers", register)


def mark_sigterm_received(trainer: Trainer) -> None:
    """Set ``trainer.received_sigterm`` without calling Lightning's handler, which communicates."""
    assign(require(trainer, "_signal_connector"), "received_sigterm", True)


def sigterm_exception(trainer: Trainer, code: int = EXIT_CODE) -> SystemExit:
    """Return Lightning's exception for SIGTERM with an exit code, which not every release takes as an argument."""
    exception = matching(trainer, SIGTERMException)()
    exception.code = code
    exception.args = (code,)
    return exception


def user_signal_handlers(trainer: Trainer, installed: object) -> list[Callable[..., Any]]:
    """Return the handlers from before the run, which Lightning has combined with its own into ``installed``."""
    connector = require(trainer, "_signal_connector")
    handlers = getattr(installed, "signal_handlers", [])  # absent where Lightning installs none
    return [
        handler
        for handler in handlers
        if callable(handler) and getattr(handler, "__self__", None) is not connector
    ]


def is_lightnings_handler(trainer: Trainer, installed: object) -> bool:
    """Return whether a handler is Lightning's. It installs none for a requeue signal that has one already."""
    return hasattr(installed, "signal_handlers") and not user_signal_handlers(trainer, installed)


def requeue_signal(trainer: Trainer) -> int | None:
    """Return the signal by which SLURM asks for a checkpoint and a place in the queue, if Lightning answers it."""
    environment = cluster_environment(trainer)
    if not is_instance(environment, SLURMEnvironment) or not environment.auto_requeue:
        return None
    return environment.requeue_signal


def is_requeueing(trainer: Trainer) -> bool:
    """Return whether the handler is on the call stack. It interrupts each rank at another point of training."""
    handler = require(require(trainer, "_signal_connector"), "_slurm_sigusr_handler_fn")
    return any(frame.f_code is handler.__code__ for frame, _ in traceback.walk_stack(None))
