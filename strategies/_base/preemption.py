"""Let all ranks react after the same batch to a signal that reaches them at different times, or only one of them."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from enum import IntEnum
from itertools import count
from typing import TYPE_CHECKING, Any

from lightning.fabric.plugins.environments.slurm import SLURMEnvironment
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.plugins import cluster_environment
from lightning_sgd._lightning.signals import (
    SIGTERM_HOOK,
    mark_sigterm_received,
    sigterm_exception,
    user_signal_handlers,
)
from lightning_sgd._run.log import announce

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies._comm.collectives import Collectives
    from lightning_sgd.strategies._comm.in_flight import PendingAny

EXIT_CODE = 128 + signal.SIGTERM
"""What a shell reports of a process that SIGTERM ended: schedulers tell preemption from success by it."""


class Note(IntEnum):
    """The signals that a rank takes note of, as places in what the ranks exchange."""

    TERMINATE = 0
    INTERRUPT = 1
    REQUEUE = 2


class SharedStop:
    """Agreement of all ranks on the batch after which they react to a signal.

    Schedulers send signals to the ranks of a job some 100 ms apart, that is, in different batches. Lightning reacts on
    each rank where the signal finds it, and its handlers communicate on top of whatever was under way. Here handlers
    only take note. Before every ``every_n_batches``-th batch, ranks exchange their notes in the background, and react
    together one interval later: all of them can then write their part of a checkpoint.

    SIGTERM and Ctrl-C stop the training. The signal by which SLURM asks for a checkpoint and a place in the queue is
    answered by Lightning's own handler, on all ranks at once; the training then goes on.

    Args:
        trainer: Its signal handlers and its hook are replaced until :meth:`remove`.
        exchange: Connects the ranks, which call :meth:`check` equally often.
        every_n_batches: 0 for no agreement: a rank reacts alone.
    """

    def __init__(self, trainer: Trainer, exchange: Collectives, every_n_batches: int) -> None:
        self.trainer, self.exchange, self.every_n_batches = trainer, exchange, every_n_batches
        self.is_agreed = False
        self._notes = [False] * len(Note)
        self._was_requeued = False
        self._batches = count(1)
        self._pending: PendingAny | None = None
        self._patches = Patches()
        self._patches.replace(trainer.fit_loop.epoch_loop, SIGTERM_HOOK, self.check)
        # Python lets the main thread alone set handlers.
        is_main = threading.current_thread() is threading.main_thread()
        self._replaced: dict[int, Any] = dict(self._replace_handlers()) if is_main else {}

    def _replace_handlers(self) -> Iterator[tuple[int, Any]]:
        yield signal.SIGTERM, signal.signal(signal.SIGTERM, self._on_terminate)
        if not self.every_n_batches:
            return
        # A program may ignore Ctrl-C, or have a handler of its own.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            yield signal.SIGINT, signal.signal(signal.SIGINT, self._on_interrupt)
        if (requeue := self._requeue_signal) is not None:
            yield requeue, signal.signal(requeue, self._on_requeue)

    @property
    def _requeue_signal(self) -> int | None:
        environment = cluster_environment(self.trainer)
        if not is_instance(environment, SLURMEnvironment) or not environment.auto_requeue:
            return None
        return environment.requeue_signal

    @property
    def is_signalled(self) -> bool:
        """Whether this rank has received SIGTERM or Ctrl-C, to which all ranks have yet to react."""
        return self._notes[Note.TERMINATE] or self._notes[Note.INTERRUPT]

    def remove(self) -> None:
        """Restore Lightning's handlers and hook."""
        self._patches.remove()
        while self._replaced:
            signal.signal(*self._replaced.popitem())

    def finish(self) -> None:
        """Wait for the last exchange of notes, which all ranks have begun, at the end of a training.

        A SIGTERM that came too late for this training is left to Lightning, which stops what follows. Ctrl-C and a
        request for a place in the queue have lost their purpose.
        """
        pending, self._pending = self._pending, None
        # Waited for in any case: the other ranks have begun it, too.
        is_late = pending is not None and self.exchange.wait_any(pending)[Note.TERMINATE]
        if is_late or self._notes[Note.TERMINATE]:
            self._let_lightning_know()
        self.remove()

    def check(self) -> None:
        """React to signals that any rank had received at the last check; Lightning calls this before every batch.

        Raises:
            SIGTERMException: After SIGTERM, on all ranks before the same batch.
            KeyboardInterrupt: After Ctrl-C, likewise.
        """
        if not self.every_n_batches or next(self._batches) % self.every_n_batches:
            return
        pending, self._pending = self._pending, None
        if pending is not None:
            self._react(self.exchange.wait_any(pending))
        step = self.trainer.global_step
        # In the background: on a slow link a blocking exchange would cost its latency in every batch.
        self._pending = self.exchange.start_any(self._notes, step)

    def _react(self, notes: list[bool]) -> None:
        if notes[Note.REQUEUE] and not self._was_requeued:
            # Ranks that receive the signal later must not write a second checkpoint.
            self._was_requeued = True
            self._call_lightnings_handler(self._requeue_signal)
        if notes[Note.TERMINATE]:
            self._let_lightning_know()
            self._announce_stop("A rank received SIGTERM")
            raise sigterm_exception(self.trainer, EXIT_CODE)
        if notes[Note.INTERRUPT]:
            self._announce_stop("Ctrl-C")
            raise KeyboardInterrupt

    def _announce_stop(self, reason: str) -> None:
        self.is_agreed = True
        announce(
            self.trainer,
            type(self.trainer.strategy).__name__,
            "end",
            f"{reason}; all {self.exchange.num_ranks} stop after step {self.trainer.global_step}.",
        )

    def _call_lightnings_handler(self, number: int | None) -> None:
        handler = self._replaced.get(number) if number is not None else None
        if callable(handler):
            handler(number, None)

    def _on_terminate(self, number: int, frame: Any) -> None:
        launcher = self.trainer.strategy.launcher
        if not self._notes[Note.TERMINATE] and launcher is not None:
            launcher.kill(number)  # rank 0 started the others, which the scheduler may not know
        self._notes[Note.TERMINATE] = True
        if not self.every_n_batches:
            self._let_lightning_know()
        # Handlers that users set before the training; Lightning's own would communicate.
        for handler in user_signal_handlers(self.trainer, self._replaced[signal.SIGTERM]):
            handler(number, frame)

    def _on_interrupt(self, number: int, frame: Any) -> None:
        if self._notes[Note.INTERRUPT]:  # somebody does not want to wait, or a rank stands still
            signal.default_int_handler(number, frame)
        self._notes[Note.INTERRUPT] = True
        rank_zero_info(
            "Ctrl-C: all ranks will stop after the same batch; press it again to stop at once."
        )

    def _on_requeue(self, number: int, frame: Any) -> None:
        self._notes[Note.REQUEUE] = True

    def _let_lightning_know(self) -> None:
        mark_sigterm_received(self.trainer)
