"""Follow a ``fit`` to its last hook, in every process that trains, without being one of its callbacks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Protocol

from lightning.pytorch import Trainer
from lightning.pytorch.utilities.exceptions import _TunerExitException

from lightning_sgd._lightning.launchers import calls_exception_hooks
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches, require

_LOOP = "_run_stage"
_HOOKS = "on_fit_start", "on_train_start", "on_train_end", "on_fit_end", "teardown", "on_exception"
_SUFFIXES = tuple(f".{hook}" for hook in _HOOKS)


class FitListener(Protocol):
    """Gets the events of a ``fit``. Each but ``close`` may come several times, or never."""

    def begin_training(self) -> None:
        """Precede the hooks ``on_train_start``."""

    def end_training(self) -> None:
        """Follow the training loop, also if no step was left for it."""

    def fail(self, error: BaseException) -> None:
        """Precede the hooks ``on_exception``."""

    def close(self) -> None:
        """Follow the last hook, which is ``teardown`` or ``on_exception``."""


class FitWatcher:
    """Tell a listener how the running ``fit`` goes on.

    Lightning calls every hook inside ``Profiler.profile``, which thus sees where a hook begins, returns and raises.
    """

    def __init__(self, trainer: Trainer, listener: FitListener) -> None:
        self._trainer = trainer
        self._listener = listener
        self._scopes: list[str] = []  # the loop and the hooks that are running, the outermost first
        self._patches = Patches()

    def attach(self) -> None:
        """Watch until the ``fit`` is over."""
        # Not `wrap`: a data module pickles its trainer for spawned loader workers.
        trainer = self._trainer
        profiler = require(trainer, "profiler")
        strategy = trainer.strategy
        self._patches.replace(trainer, _LOOP, partial(self._run_loop, require(trainer, _LOOP)))
        self._patches.replace(profiler, "profile", partial(self._profile, profiler.profile))
        on_exception = partial(self._on_exception, strategy.on_exception)
        self._patches.replace(strategy, "on_exception", on_exception)

    def is_in(self, hook: str) -> bool:
        """Return whether one of the hooks that begin or end the ``fit`` or its training is running."""
        return hook in self._scopes

    def _run_loop(self, original: Callable[[], Any]) -> Any:
        with self._scope(_LOOP) as is_outermost:
            result = original()
            if is_outermost:
                self._listener.end_training()
        return result

    def _profile(
        self, original: Callable[..., AbstractContextManager[Any]], action_name: str, **options: Any
    ) -> AbstractContextManager[Any]:
        profiling = original(action_name, **options)
        if action_name.endswith(_SUFFIXES) and action_name.startswith("["):
            return self._watch_hook(profiling, action_name)
        return profiling

    @contextmanager
    def _watch_hook(self, profiling: AbstractContextManager[Any], action: str) -> Iterator[Any]:
        hook = action.rpartition(".")[2]
        with self._scope(hook) as is_outermost:
            if hook == "on_train_start" and not self.is_in("on_fit_start"):  # else a Tuner's trial
                self._listener.begin_training()
            elif hook == "on_exception" and is_outermost:
                self._pass_on_error()
            with profiling as value:
                yield value
        if hook == "teardown" and is_outermost and action.startswith("[LightningModule]"):
            self._close()

    @contextmanager
    def _scope(self, name: str) -> Iterator[bool]:
        """Yield whether an error here ends the ``fit``. A hook may catch those of a trial, or of ``trainer.test``."""
        is_outermost = not self._scopes
        self._scopes.append(name)
        try:
            yield is_outermost
        except BaseException as error:
            if is_outermost and not is_instance(error, _TunerExitException):
                self._listener.fail(error)
                # Lightning calls nothing after an exception hook that raises.
                if name == "on_exception" or not calls_exception_hooks(self._trainer, error):
                    self._close()
            raise
        finally:
            self._scopes.pop()

    def _on_exception(self, original: Callable[..., None], exception: BaseException) -> None:
        """Close after the callbacks have saved their checkpoints, and before the strategy tells the other ranks.

        A launcher kills all ranks when one has exited.
        """
        try:
            if not self._scopes:
                self._listener.fail(exception)
                self._close()
        finally:
            original(exception)

    def _pass_on_error(self) -> None:
        if (error := sys.exc_info()[1]) is not None:
            self._listener.fail(error)

    def _close(self) -> None:
        self._patches.remove()
        self._listener.close()
