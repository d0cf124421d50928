"""Let all ranks react to a signal after the same batch, and tell such a stop from a failure."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING

from lightning.pytorch import LightningModule
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._lightning.checkpoints import after_writes, preemption_path
from lightning_sgd._lightning.fetching import (
    after_fetches,
    fetches_for_validation,
    fetches_next,
    has_stream_ended,
)
from lightning_sgd._lightning.launchers import ProgressLauncher, outlive_children
from lightning_sgd._lightning.loops import before_validation_batches
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.signals import (
    SIGTERM_HOOK,
    mark_sigterm_received,
    sigterm_exception,
)
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.reporter import Reporter
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.failures import ExchangeError, is_failed_exchange
from lightning_sgd.strategies._comm.groups import retire_groups
from lightning_sgd.strategies._stopping.failed_loaders import FailedLoaders
from lightning_sgd.strategies._stopping.signal_notes import Note, SignalNotes
from lightning_sgd.strategies._stopping.stop_agreement import END, STEP, Pace, StopAgreement

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


INTERVAL = 8
"""Steps between two reports of progress by default; a straggler lags by less than two intervals."""

DELIVERY_SECONDS = 0.2
"""A scheduler signals one process after the other, so the error of a loader may reach its rank first."""

MAX_NAMED_RANKS = 3


_Rewind = Callable[[], AbstractContextManager[None]]


class SharedStop:
    """Agreement of all ranks on the batch after which they react to a signal.

    Schedulers send signals to the ranks of a job some 100 ms apart, that is, in different batches. Lightning reacts on
    each rank where the signal finds it, and its handlers communicate on top of whatever was under way. Here handlers
    only take note. Slower ranks then catch up with the fastest, and all can write their part of a checkpoint.

    SIGTERM and Ctrl-C stop the training. The signal by which SLURM asks for a checkpoint and a place in the queue is
    answered by Lightning's own handler, on all ranks at once; the training then goes on. If the program has its own
    handler for that signal, all ranks save first. A handler that raises stops the training as SIGTERM does.

    Args:
        trainer: Its signal handlers and its hooks are replaced until :meth:`remove`.
        interval: Optimizer steps between two reports of progress; ``None`` for no reports, and 0 for no agreement.
        rewind: Returns to the start of the running validation.
        loaders: Supply this rank with batches if the signal has made its data loader fail.
        signals: What this rank has received, which may include a SIGTERM from before the training.
        reporter: That of the strategy.
    """

    def __init__(
        self,
        trainer: Trainer,
        exchange: Collectives,
        interval: int | None,
        rewind: _Rewind,
        loaders: FailedLoaders,
        signals: SignalNotes,
        reporter: Reporter,
    ) -> None:
        self.trainer = trainer
        self.exchange = exchange
        self.is_agreed = False
        self._was_requeued = False
        self._signals = signals
        self._reporter = reporter
        self._notes = signals.notes
        self._rewind = rewind
        self._num_unstepped = 0  # batches since the last step
        self._loaders = loaders
        self._is_fetching = False
        self._patches = Patches()
        self._pace = Pace(exchange, interval)
        self._patches.replace(trainer.fit_loop.epoch_loop, SIGTERM_HOOK, self.check)
        self._agreement = None if interval == 0 else StopAgreement(exchange, self._is_wanted)
        if self._agreement is not None:
            before_validation_batches(trainer, self._patches, self._check_in_validation)
            after_fetches(trainer, self._patches, self._end_fetch)
            loaders.stop = self
        signals.install()

    @property
    def is_signalled(self) -> bool:
        """Whether this rank has received a signal that stops the training, to which all ranks have yet to react."""
        return any(self._notes[x] for x in (Note.TERMINATE, Note.INTERRUPT, Note.HANDLER_RAISED))

    def _is_wanted(self) -> bool:
        awaits_requeue = self._notes[Note.REQUEUE] and not self._was_requeued
        return self.is_signalled or awaits_requeue or self._notes[Note.FAILED_LOADER]

    # The end of a run.

    def remove(self) -> None:
        """Restore Lightning's handlers and hooks."""
        if self._agreement is not None:
            self._agreement.close()
            self._agreement = None  # and with it its connection
            self._loaders.stop = None
        self._patches.remove()
        self._signals.remove()

    def finish(self) -> None:
        """End a training, and tell all ranks of a SIGTERM that came too late for it; a collective.

        Ctrl-C and a request for a place in the queue have lost their purpose.
        """
        if self._agreement is not None:
            self._agreement.advance(2 * END)
            self._agreement.is_due(self.trainer.global_step)
            notes = self._meet()
            if notes[Note.TERMINATE] or self._notes[Note.TERMINATE]:
                mark_sigterm_received(self.trainer)
            if notes[Note.FAILED_LOADER]:
                rank_zero_warn(self._describe_loaders(resumes=False))
        self.remove()

    def raise_postponed(self) -> None:
        """Raise what a handler of the program has raised too late to stop the training."""
        if self._signals.postponed is not None:
            raise self._signals.postponed

    def leave(self) -> None:
        """Wait after an agreed stop until all ranks have saved: launchers kill the others when one has exited."""
        if self.is_agreed and self._agreement is not None and self.exchange.is_valid:
            with suppress(ExchangeError):  # the stop remains the reason for the exit
                self._meet()
        self.remove()

    # Before each step and batch.

    def begin_step(self, *_: object) -> None:
        """Count an optimizer step, before anything in it communicates."""
        self._num_unstepped = 0
        self._pace.num_steps += 1
        if self._agreement is not None:
            self._agreement.advance(STEP)

    def check(self) -> None:
        """React to signals if this is the agreed batch; Lightning calls this before every training batch.

        Raises:
            SIGTERMException: After SIGTERM, on all ranks after the same step.
            KeyboardInterrupt: After Ctrl-C, likewise.
        """
        if self._agreement is None:
            return
        trainer = self.trainer
        step = self.trainer.global_step
        self._pace.wait(step, if_due=True)
        # Lightning does not save accumulated gradients, so a step is finished unless that takes long.
        if trainer.lightning_module.automatic_optimization:
            num_done = trainer.fit_loop.epoch_loop.batch_progress.current.ready
            can_stop = not 0 < -num_done % trainer.accumulate_grad_batches < INTERVAL
        else:
            can_stop = self._num_unstepped % (2 * INTERVAL) == 0
        if can_stop and self._agreement.is_due(step):
            self._react(nullcontext)
        self._pace.report(step)  # only now, since it lets the others run further
        self._agreement.advance(1)
        self._is_fetching = True
        if not fetches_next(trainer):
            self._end_fetch()

    def _end_fetch(self) -> None:
        if self._is_fetching:
            self._is_fetching = False
            self._num_unstepped += 1
            self._begin_batch()

    def _check_in_validation(self) -> None:
        self._leave_validation_if_due()
        self._begin_batch()

    def _leave_validation_if_due(self) -> None:
        assert self._agreement is not None
        if self._agreement.is_due(self.trainer.global_step, is_validating=True):
            self._loaders.forget_validation(self.trainer.global_step)
            self._react(self._rewind)

    def _begin_batch(self) -> None:
        assert self._agreement is not None
        if has_stream_ended(self.trainer):
            self._agreement.mark_end_of_stream()
        self._agreement.advance(1)

    def pause(self, stride: int, *, reports: bool) -> None:
        """Count a validation, a checkpoint or the end of training, before anything in it communicates."""
        if self._agreement is not None and not self.trainer.interrupted:
            self._agreement.advance(stride)
            self._pace.report(self.trainer.global_step, is_pausing=reports)

    def _meet(self) -> list[bool]:
        """Wait for all ranks, and return the signals that any has received."""
        self._pace.wait(step := self.trainer.global_step)
        return self.exchange.anywhere(self._notes, step)

    def _react(self, resumable: _Rewind) -> None:
        assert self._agreement is not None
        notes = self._meet()
        with resumable():
            if notes[Note.REQUEUE] and not self._was_requeued:
                # Ranks that receive the signal later must not write a second checkpoint.
                self._was_requeued = True
                notes = self._requeue(notes)
            if notes[Note.TERMINATE]:
                mark_sigterm_received(self.trainer)
                self._announce_stop("A rank received SIGTERM", notes)
                raise self._stop_exception()
            if notes[Note.HANDLER_RAISED]:
                self._announce_stop("A signal handler has ended the run", notes)
                raise self._stop_exception()
            if notes[Note.INTERRUPT]:
                self._announce_stop("Ctrl-C", notes)
                raise KeyboardInterrupt
            if notes[Note.FAILED_LOADER]:  # the requeued job cannot train until SLURM ends it
                self._announce_stop("The job was requeued", notes)
                raise sigterm_exception(self.trainer)
        self._agreement.watch()

    def _requeue(self, notes: list[bool]) -> list[bool]:
        """Answer SLURM's signal, and return the notes of all ranks after that."""
        if not self._signals.has_foreign_requeue:
            self._signals.requeue()
            return notes
        # Such a handler saves nothing, and may have the job killed.
        self.trainer.save_checkpoint(preemption_path(self.trainer))
        is_written = threading.Event()
        after_writes(self.trainer.strategy.checkpoint_io, is_written.set)
        is_written.wait()
        self._meet()
        self._signals.requeue()
        return self._meet()

    def _stop_exception(self) -> BaseException:
        """Return what ends this rank. One that was forked or spawned saves only after Lightning's own exception."""
        postponed = self._signals.postponed
        if postponed is None or isinstance(self.trainer.strategy.launcher, ProgressLauncher):
            return sigterm_exception(self.trainer)
        return postponed

    def _announce_stop(self, reason: str, notes: list[bool]) -> None:
        self.is_agreed = True
        trainer = self.trainer
        outlive_children(trainer.strategy)
        text = f"{reason}; all {self.exchange.num_ranks} stop after step {trainer.global_step}."
        if self._num_unstepped:
            text += " The gradients that were accumulated since are not saved."
        if notes[Note.FAILED_LOADER]:
            text += f" {self._describe_loaders(resumes=True)}"
        values = {"step": trainer.global_step}
        finding = Finding(severity="info", code="stopped", summary=text, values=values)
        self._reporter.report(trainer, [finding], closes=False)

    # Data loaders that fail after a signal.

    def tolerates_loader_error(self) -> bool:
        """Tell whether a signal has come, and if so ask all ranks to stop."""
        if not self._knows_of_signal():
            time.sleep(DELIVERY_SECONDS)
        self._notes[Note.FAILED_LOADER] = self._knows_of_signal()
        return self._notes[Note.FAILED_LOADER]

    def wait_until_needed(self) -> None:
        """Return if another rank has gone beyond this batch; otherwise stop all ranks before it."""
        assert self._agreement is not None
        # A batch that is read elsewhere, as inside a step, is always needed.
        if fetches_for_validation(self.trainer):
            self._leave_validation_if_due()
        elif self._is_fetching and self._agreement.is_due(self.trainer.global_step):
            self._react(nullcontext)

    def is_end_of_stream(self) -> bool:
        """Tell whether the data of another rank have ended here."""
        assert self._agreement is not None
        return self._agreement.is_end_of_stream()

    def _knows_of_signal(self) -> bool:
        assert self._agreement is not None
        return any(self._notes) or self._was_requeued or self._agreement.has_heard

    def _describe_loaders(self, *, resumes: bool) -> str:
        """Say what the failed loaders of the ranks cost; a collective."""
        own = self._loaders.describe(self.exchange.rank, resumes=resumes)
        with self.exchange.timed(Purpose.STATE, self.trainer.global_step):
            texts = list(filter(None, self.exchange.gather_texts(own)))
        texts.sort(key=len, reverse=True)  # those that have lost something come first
        if len(texts) > MAX_NAMED_RANKS:
            texts[MAX_NAMED_RANKS:] = [f"In all, the loaders of {len(texts)} ranks failed."]
        return " ".join(texts)


def has_failed(module: LightningModule | None, stop: SharedStop | None) -> bool:
    """Tell whether the run was interrupted other than by a stop on which all ranks agreed."""
    trainer = attached_trainer(module)
    return trainer is not None and trainer.interrupted and not (stop and stop.is_agreed)


def has_lost_ranks(launcher: object, filepath: object) -> bool:
    """Tell whether this process has only started ranks that did not return, so that it would save step 0."""
    failure = launcher.failure if isinstance(launcher, ProgressLauncher) else None
    if isinstance(failure, Exception):  # after a signal, the ranks save
        rank_zero_warn(
            f"{filepath} was not saved: the ranks have failed, and this process does not have their progress. With "
            "`start_method='popen'`, rank 0 saves its own."
        )
    return failure is not None


def report_failure(error: BaseException, exchange: Collectives, stop: SharedStop | None) -> None:
    """Abort the process groups and tell the other ranks why, unless they know."""
    retire_groups()
    if stop is not None and stop.is_agreed:
        return  # its handlers stay until all ranks have saved
    if stop is not None:
        stop.remove()
    if isinstance(error, ExchangeError):
        return
    reports = exchange.failure_reports
    if is_failed_exchange(error):  # of Lightning or a metric: the cause lies on another rank
        exchange.abort("could not finish a collective")
        error.args = (f"{error} {reports.collect('something else')}",)
    else:
        # Published before the connections close, so that the others find it when they notice.
        report = f"raised {type(error).__name__}: {error}"
        reports.publish(report)
        exchange.abort(report)
        reports.linger()
