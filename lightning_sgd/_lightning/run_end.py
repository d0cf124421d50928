"""Learn how a ``fit`` ends, in every process that trains, and after the checkpoints of a failure."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

from lightning.pytorch import Trainer

from lightning_sgd._lightning.launchers import calls_exception_hooks
from lightning_sgd._lightning.patches import Patches, require

_WATCHED: WeakSet[Trainer] = WeakSet()


def watch_end(trainer: Trainer, on_end: Callable[[Trainer, BaseException | None], None]) -> None:
    """Call a function once, with the exception if there is one. Only the first call in a ``fit`` has an effect.

    Call this before ``on_fit_start`` is over.
    """
    if trainer not in _WATCHED:
        _WATCHED.add(trainer)
        _Watcher(trainer, on_end).attach()


class _Watcher:
    def __init__(
        self, trainer: Trainer, on_end: Callable[[Trainer, BaseException | None], None]
    ) -> None:
        self._trainer = trainer
        self._on_end = on_end
        self._error: BaseException | None = None  # until it is passed on
        self._patches = Patches()

    def attach(self) -> None:
        # Not `wrap`: a data module pickles its trainer for spawned loader workers.
        trainer, strategy = self._trainer, self._trainer.strategy
        run = partial(self._run, require(trainer, "_run_stage"))
        self._patches.replace(trainer, "_run_stage", run)
        self._patches.replace(strategy, "teardown", partial(self._teardown, strategy.teardown))

    def _run(self, original: Callable[[], Any]) -> Any:
        trainer = self._trainer
        try:
            result = original()
        except BaseException as error:
            self._error = error
            if calls_exception_hooks(trainer, error):
                self._await_checkpoints()
            else:
                self._pass_on_error()
            raise
        self._on_end(trainer, None)
        return result

    def _await_checkpoints(self) -> None:
        """Lightning calls the strategy's hook after those of all callbacks, unless one of them fails to save."""
        trainer, strategy = self._trainer, self._trainer.strategy
        on_exception = partial(self._after_callbacks, strategy.on_exception)
        self._patches.replace(strategy, "on_exception", on_exception)
        save = partial(self._save_checkpoint, trainer.save_checkpoint)
        self._patches.replace(trainer, "save_checkpoint", save)

    def _after_callbacks(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        # First, because the strategy tells the other ranks, and a launcher kills all when one has exited.
        try:
            self._pass_on_error()
        finally:
            original(*args, **kwargs)

    def _save_checkpoint(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        try:
            original(*args, **kwargs)
        except Exception:
            self._pass_on_error()
            raise

    def _pass_on_error(self) -> None:
        error, self._error = self._error, None
        if error is not None:
            self._on_end(self._trainer, error)

    def _teardown(self, original: Callable[[], None]) -> None:
        self._patches.remove()
        _WATCHED.discard(self._trainer)
        original()
