"""Signal handlers that only take note. Lightning's communicate, on top of whatever collective is under way."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._lightning.signals import (
    is_lightnings_handler,
    mark_sigterm_received,
    requeue_signal,
    user_signal_handlers,
)

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class Note(IntEnum):
    """The signals and failures that a rank takes note of, as places in what the ranks exchange."""

    TERMINATE = 0
    INTERRUPT = 1
    REQUEUE = 2
    FAILED_LOADER = 3
    HANDLER_RAISED = 4


def handled_user_signals() -> set[int]:
    """Return those of SIGUSR1 and SIGUSR2 that have a handler. Schedulers announce a preemption by them."""
    numbers = (getattr(signal, name, None) for name in ("SIGUSR1", "SIGUSR2"))
    return {number for number in numbers if number and callable(signal.getsignal(number))}


class SignalNotes:
    """The signals that this rank has received.

    Args:
        is_shared: Whether the ranks will agree on when to react. Otherwise SIGTERM stops this rank alone.

    Attributes:
        notes: One for each :class:`Note`.
        postponed: What a handler of the program has raised, usually to exit. It waits until all ranks have saved.
    """

    def __init__(self, trainer: Trainer, *, is_shared: bool) -> None:
        self.notes = [False] * len(Note)
        self.postponed: BaseException | None = None
        self._trainer = trainer
        self._is_shared = is_shared
        self._replaced: dict[int, Any] = {}

    def install_for_sigterm(self) -> None:
        """Replace the handler of SIGTERM, unless that has been done."""
        if _can_set_handlers() and signal.getsignal(signal.SIGTERM) != self._on_terminate:
            self._set_handler(signal.SIGTERM, self._on_terminate)

    def install(self) -> None:
        """Replace the handlers of all signals to which the ranks react."""
        self.install_for_sigterm()
        if not (self._is_shared and _can_set_handlers()):
            return
        # A program may ignore Ctrl-C, or have a handler of its own.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            self._set_handler(signal.SIGINT, self._on_interrupt)
        if (requeue := requeue_signal(self._trainer)) is not None:
            self._set_handler(requeue, self._on_requeue)
        for number in handled_user_signals() - {requeue}:
            self._set_handler(number, partial(self._call_foreign, signal.getsignal(number)))

    def remove(self) -> None:
        """Restore the handlers."""
        while self._replaced:
            signal.signal(*self._replaced.popitem())

    def abandon(self) -> None:
        """End a run whose training never began, and let the program see a SIGTERM."""
        self.remove()
        if self.notes[Note.TERMINATE]:
            mark_sigterm_received(self._trainer)
        if self.postponed is not None:
            raise self.postponed

    @property
    def has_foreign_requeue(self) -> bool:
        """Whether the program answers SLURM's signal in place of Lightning, as submitit does."""
        handler = self._replaced.get(requeue_signal(self._trainer) or 0)
        return callable(handler) and not is_lightnings_handler(self._trainer, handler)

    def requeue(self) -> None:
        """Call the replaced handler of SLURM's signal; Lightning's saves a checkpoint, and so is a collective."""
        number = requeue_signal(self._trainer)
        if number is None or not callable(handler := self._replaced.get(number)):
            return
        if self.has_foreign_requeue:
            self._call_foreign(handler, number, None)
        else:
            handler(number, None)

    def _call_foreign(self, handler: Any, number: int, frame: Any) -> None:
        """Call a handler of the program. If it raises, stop all ranks in agreement, instead of this one at once."""
        try:
            handler(number, frame)
        except BaseException as error:
            if not self._is_shared:
                raise
            self.postponed = self.postponed or error
            self._take_note(Note.HANDLER_RAISED)

    def _set_handler(self, number: int, handler: Callable[[int, Any], None]) -> None:
        self._replaced[number] = signal.signal(number, handler)

    def _take_note(self, note: Note) -> None:
        self.notes[note] = True
        # When a worker dies, torch's handler raises wherever the rank is. The loader raises too, when it is read.
        number = getattr(signal, "SIGCHLD", None)
        if number is None or number in self._replaced:
            return
        if callable(handler := signal.getsignal(number)):
            self._set_handler(number, partial(_call_quietly, handler))

    def _on_terminate(self, number: int, frame: Any) -> None:
        launcher = self._trainer.strategy.launcher
        is_first = not self.notes[Note.TERMINATE]
        self._take_note(Note.TERMINATE)
        if is_first and launcher is not None:
            launcher.kill(number)  # rank 0 started the others, which the scheduler may not know
        if not self._is_shared:
            mark_sigterm_received(self._trainer)
        # Handlers that users set before the training; Lightning's own would communicate.
        for handler in user_signal_handlers(self._trainer, self._replaced.get(signal.SIGTERM)):
            self._call_foreign(handler, number, frame)

    def _on_interrupt(self, number: int, frame: Any) -> None:
        if self.notes[Note.INTERRUPT]:  # somebody does not want to wait, or a rank hangs
            signal.default_int_handler(number, frame)
        self._take_note(Note.INTERRUPT)
        rank_zero_info(
            "Ctrl-C: all ranks will stop after the same batch; press it again to stop at once."
        )

    def _on_requeue(self, number: int, frame: Any) -> None:
        self._take_note(Note.REQUEUE)


def _can_set_handlers() -> bool:
    return threading.current_thread() is threading.main_thread()


def _call_quietly(handler: Callable[[int, Any], object], number: int, frame: Any) -> None:
    with suppress(RuntimeError):
        handler(number, frame)
