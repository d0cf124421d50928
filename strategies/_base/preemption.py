"""Let all ranks react after the same batch to a signal that reaches them at different times, or only one of them."""

from __future__ import annotations

import math
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._lightning.checkpoints import wrap_dump_checkpoint
from lightning_sgd._lightning.launchers import outlive_children
from lightning_sgd._lightning.loops import before_validation_batches, is_accumulating
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.signals import (
    SIGTERM_HOOK,
    mark_sigterm_received,
    requeue_signal,
    sigterm_exception,
    user_signal_handlers,
)
from lightning_sgd._run.log import announce
from lightning_sgd.strategies._base.stop_agreement import NEVER, Pace, Phase, StopAgreement
from lightning_sgd.strategies._comm.failures import ExchangeError

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies._comm.collectives import Collectives

INTERVAL = 8
"""Batches between two reports of progress, by default and in validation; a straggler lags by less than two."""

STEP = 2**20
"""What a position advances by per optimizer step or validation batch; an accumulated batch adds one."""


class Note(IntEnum):
    """The signals that a rank takes note of, as places in what the ranks exchange."""

    TERMINATE = 0
    INTERRUPT = 1
    REQUEUE = 2


class SharedStop:
    """Agreement of all ranks on the batch after which they react to a signal.

    Schedulers send signals to the ranks of a job some 100 ms apart, that is, in different batches. Lightning reacts on
    each rank where the signal finds it, and its handlers communicate on top of whatever was under way. Here handlers
    only take note. Slower ranks then catch up with the fastest, and all can write their part of a checkpoint.

    SIGTERM and Ctrl-C stop the training. The signal by which SLURM asks for a checkpoint and a place in the queue is
    answered by Lightning's own handler, on all ranks at once; the training then goes on.

    Args:
        trainer: Its signal handlers and its hooks are replaced until :meth:`remove`.
        interval: Training batches between two reports of progress; ``None`` for no reports, and 0 for no agreement.
        before_validation: Puts the run back to the start of the current validation, for a block.
    """

    def __init__(
        self,
        trainer: Trainer,
        exchange: Collectives,
        interval: int | None,
        before_validation: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self.trainer, self.exchange, self.interval = trainer, exchange, interval
        self.is_agreed = self._was_requeued = False
        self._notes, self._before_validation = [False] * len(Note), before_validation
        self._position, self._last_batch = 0, -1
        self._patches, self._pace = Patches(), Pace(exchange)
        self._patches.replace(trainer.fit_loop.epoch_loop, SIGTERM_HOOK, self.check)
        self._agreement = None if interval == 0 else StopAgreement(exchange, self._is_wanted)
        if self._agreement is not None:
            validation = trainer.fit_loop.epoch_loop.val_loop
            self._patches.wrap(validation, "run", self._pause)
            self._patches.wrap(trainer.fit_loop, "on_run_end", self._pause)
            wrap_dump_checkpoint(self._patches, trainer, self._pause)
            before_validation_batches(trainer, self._patches, self._check_in_validation)
            self._patches.wrap(validation, "on_run_end", self._end_validation)
        # Python lets the main thread alone set handlers.
        is_main = threading.current_thread() is threading.main_thread()
        self._replaced: dict[int, Any] = dict(self._replace_handlers()) if is_main else {}

    def _replace_handlers(self) -> Iterator[tuple[int, Any]]:
        yield signal.SIGTERM, signal.signal(signal.SIGTERM, self._on_terminate)
        if self._agreement is None:
            return
        # A program may ignore Ctrl-C, or have a handler of its own.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            yield signal.SIGINT, signal.signal(signal.SIGINT, self._on_interrupt)
        if (requeue := requeue_signal(self.trainer)) is not None:
            yield requeue, signal.signal(requeue, self._on_requeue)

    @property
    def is_signalled(self) -> bool:
        """Whether this rank has received SIGTERM or Ctrl-C, to which all ranks have yet to react."""
        return self._notes[Note.TERMINATE] or self._notes[Note.INTERRUPT]

    def _is_wanted(self) -> bool:
        return self.is_signalled or (self._notes[Note.REQUEUE] and not self._was_requeued)

    # The end of a run.

    def remove(self) -> None:
        """Restore Lightning's handlers and hooks."""
        if self._agreement is not None:
            self._agreement.close()
            self._agreement = None  # and with it its connection
        self._patches.remove()
        while self._replaced:
            signal.signal(*self._replaced.popitem())

    def finish(self) -> None:
        """End a training, and tell all ranks of a SIGTERM that came too late for it; a collective.

        Ctrl-C and a request for a place in the queue have lost their purpose.
        """
        if self._agreement is not None:
            self._agreement.is_due(NEVER, self.trainer.global_step)
            if self._meet()[Note.TERMINATE] or self._notes[Note.TERMINATE]:
                mark_sigterm_received(self.trainer)
        self.remove()

    def leave(self) -> None:
        """Wait after an agreed stop until all ranks have saved: launchers kill the others when one has exited."""
        if self.is_agreed and self._agreement is not None and self.exchange.is_valid:
            with suppress(ExchangeError):  # the stop remains the reason for the exit
                self._meet()
        self.remove()

    # Before each batch.

    def check(self) -> None:
        """React to signals if this is the agreed batch; Lightning calls this before every training batch.

        Raises:
            SIGTERMException: After SIGTERM, on all ranks before the same batch.
            KeyboardInterrupt: After Ctrl-C, likewise.
        """
        trainer = self.trainer
        progress = trainer.fit_loop.epoch_loop.batch_progress
        # Lightning comes here twice for a batch if it finds the end of an epoch only by fetching.
        if self._agreement is None or progress.total.ready == self._last_batch:
            return
        self._last_batch, per_step = progress.total.ready, trainer.accumulate_grad_batches
        num_missing = -progress.current.ready % per_step
        # Streams may end their epochs, each with a shorter step, at different times: only steps are then alike.
        size = per_step * (not num_missing) if math.isinf(trainer.num_training_batches) else 1
        is_due = self._advance(Phase.TRAINING, size, is_step=not num_missing)
        # Lightning does not save accumulated gradients, so a step is finished unless that takes long.
        if is_due and not 0 < num_missing < INTERVAL:
            self._react(nullcontext)

    def _check_in_validation(self, phase: Phase = Phase.VALIDATING) -> None:
        if self._advance(phase):
            self._react(self._before_validation)

    def _end_validation(self, original: Callable[[], Any]) -> Any:
        # Ranks may have different numbers of batches. Those that have finished count on as if they had more.
        while not self._pace.have_all_validated:
            self._check_in_validation(Phase.VALIDATED)
        return original()

    def _pause(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # A rank that still trains would otherwise wait for the next report of this one until the timeout.
        if not self.trainer.interrupted:
            self._pace.report(Phase.PAUSING, self.trainer.global_step)
        return original(*args, **kwargs)

    def _advance(self, phase: Phase, num_batches: int = 1, *, is_step: bool = True) -> bool:
        """Move on to the next batch, and tell whether the ranks have agreed to react before it."""
        assert self._agreement is not None
        self._position += STEP - self._position % STEP if is_step else 1
        step = self.trainer.global_step
        interval = self.interval if phase == Phase.TRAINING else INTERVAL
        if interval and self._pace.count(num_batches) >= interval:
            self._pace.wait(step)
            if self._is_wanted():  # before a report lets the others run further
                self._agreement.is_due(self._position, step)
            self._pace.report(phase, step)
        return self._agreement.is_due(self._position, step)

    def _meet(self) -> list[bool]:
        """Wait for all ranks, and return the signals that any has received."""
        step = self.trainer.global_step
        self._pace.wait(step)
        return self.exchange.wait_any(self.exchange.start_any(self._notes, step))

    def _react(self, resumable: Callable[[], AbstractContextManager[None]]) -> None:
        assert self._agreement is not None
        notes = self._meet()
        with resumable():
            if notes[Note.REQUEUE] and not self._was_requeued:
                # Ranks that receive the signal later must not write a second checkpoint.
                self._was_requeued, number = True, requeue_signal(self.trainer)
                if number is not None and callable(handler := self._replaced.get(number)):
                    handler(number, None)
            if notes[Note.TERMINATE]:
                mark_sigterm_received(self.trainer)
                self._announce_stop("A rank received SIGTERM")
                raise sigterm_exception(self.trainer)
            if notes[Note.INTERRUPT]:
                self._announce_stop("Ctrl-C")
                raise KeyboardInterrupt
        self._agreement.watch()

    def _announce_stop(self, reason: str) -> None:
        self.is_agreed, trainer = True, self.trainer
        outlive_children(trainer.strategy)
        text = f"{reason}; all {self.exchange.num_ranks} stop after step {trainer.global_step}."
        if is_accumulating(trainer):
            text += " The gradients that were accumulated since are not saved."
        announce(trainer, type(trainer.strategy).__name__, "end", text)

    # Signal handlers.

    def _on_terminate(self, number: int, frame: Any) -> None:
        launcher = self.trainer.strategy.launcher
        if not self._notes[Note.TERMINATE] and launcher is not None:
            launcher.kill(number)  # rank 0 started the others, which the scheduler may not know
        self._notes[Note.TERMINATE] = True
        if self._agreement is None:
            mark_sigterm_received(self.trainer)
        # Handlers that users set before the training; Lightning's own would communicate.
        for handler in user_signal_handlers(self.trainer, self._replaced.get(signal.SIGTERM)):
            handler(number, frame)

    def _on_interrupt(self, number: int, frame: Any) -> None:
        if self._notes[Note.INTERRUPT]:  # somebody does not want to wait, or a rank hangs
            signal.default_int_handler(number, frame)
        self._notes[Note.INTERRUPT] = True
        rank_zero_info(
            "Ctrl-C: all ranks will stop after the same batch; press it again to stop at once."
        )

    def _on_requeue(self, number: int, frame: Any) -> None:
        self._notes[Note.REQUEUE] = True
