"""Follow a ``fit`` to its last hook, in every process that trains, without being one of its callbacks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Any, Protocol

from lightning.pytorch import Trainer
from lightning.pytorch.utilities.exceptions import _TunerExitException

from lightning_sgd._lightning.bases import TrainerCallback, TrainerDDPStrategy
from lightning_sgd._lightning.launchers import calls_exception_hooks
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches, require

_KEY = "lightning_sgd_warnings"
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

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint keeps with the state of the training loop; usually nothing."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""


class FitWatcher:
    """Tell a listener how the running ``fit`` goes on.

    Lightning calls every hook inside ``Profiler.profile``, which thus sees where a hook begins, returns and raises.
    """

    def __init__(self, trainer: Trainer, listener: FitListener) -> None:
        self._trainer = trainer
        self._listener = listener
        self._scopes: list[str] = []  # the loop and the hooks that are running, the outermost first
        self._num_exception_hooks = 0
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
        loop = trainer.fit_loop
        self._patches.replace(
            loop, "on_save_checkpoint", partial(self._save, loop.on_save_checkpoint)
        )
        self._patches.replace(
            loop, "on_load_checkpoint", partial(self._load, loop.on_load_checkpoint)
        )

    def is_in(self, hook: str) -> bool:
        """Return whether one of the hooks that begin or end the ``fit`` or its training is running."""
        return hook in self._scopes

    def _run_loop(self, original: Callable[[], Any]) -> Any:
        is_outermost = not self._scopes
        with self._noting_errors(), self._scope(_LOOP):
            result = original()
            if is_outermost:
                self._listener.end_training()
        return result

    def _profile(
        self, original: Callable[..., AbstractContextManager[Any]], action_name: str, **options: Any
    ) -> AbstractContextManager[Any]:
        profiling = original(action_name, **options)
        if not (action_name.endswith(_SUFFIXES) and action_name.startswith("[")):
            return profiling
        error = sys.exc_info()[1]
        if action_name.endswith(".on_exception") and error is not None and not self._scopes:
            return self._watch_exception_hook(profiling, error)
        return self._watch_hook(profiling, action_name)

    @contextmanager
    def _watch_hook(self, profiling: AbstractContextManager[Any], action: str) -> Iterator[Any]:
        hook = action.rpartition(".")[2]
        if hook == "on_train_start" and not self.is_in("on_fit_start"):  # else a Tuner's trial
            self._listener.begin_training()
        with self._noting_errors(), self._scope(hook), profiling as value:
            yield value
        if hook == "teardown" and action.startswith("[LightningModule]") and not self._scopes:
            self._close()

    @contextmanager
    def _watch_exception_hook(
        self, profiling: AbstractContextManager[Any], error: BaseException
    ) -> Iterator[Any]:
        self._listener.fail(error)
        self._num_exception_hooks += 1
        try:
            with self._scope("on_exception"), profiling as value:
                yield value
        except BaseException:
            self._call_skipped_hooks(error)
            raise

    @contextmanager
    def _scope(self, name: str) -> Iterator[None]:
        self._scopes.append(name)
        try:
            yield
        finally:
            self._scopes.pop()

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        """Pass on an error that ends the ``fit``. An outer hook may catch those of a trial, or of ``trainer.test``."""
        try:
            yield
        except BaseException as error:
            if not (self._scopes or is_instance(error, _TunerExitException)):
                self._listener.fail(error)
                if not calls_exception_hooks(self._trainer, error):
                    self._close()
            raise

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

    def _call_skipped_hooks(self, error: BaseException) -> None:
        """Let our plug-ins end their threads and tell the other ranks. Lightning stops at a hook that raises."""
        trainer = self._trainer
        callbacks = trainer.callbacks[self._num_exception_hooks :]  # type: ignore[attr-defined]  # set by a connector
        for callback in callbacks:
            if isinstance(callback, TrainerCallback):
                with suppress(Exception):
                    callback.on_exception(trainer, trainer.lightning_module, error)
        self._close()
        if isinstance(trainer.strategy, TrainerDDPStrategy):
            with suppress(Exception):
                trainer.strategy.on_exception(error)
                trainer.strategy.teardown()

    def _save(self, original: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        own = self._listener.state_dict()
        return original() | ({_KEY: own} if own else {})

    def _load(self, original: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        self._listener.load_state_dict(state.get(_KEY, {}))
        original(state)

    def _close(self) -> None:
        self._patches.remove()
        self._listener.close()
