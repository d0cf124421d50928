"""Run the hooks of our monitors through a :class:`Guard`, so that an internal error does not end training."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any

from lightning.pytorch import Callback, Trainer

from lightning_sgd._lightning.bases import TrainerCallback
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.observer import observe
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.reporter import Reporter, ResultStore, report_findings
from lightning_sgd._run.run import Run
from lightning_sgd.callbacks._monitoring._guard import Guard


class GuardedCallback(Reporter, TrainerCallback):
    """A callback that warns and stops on all ranks after an internal error in a hook.

    ``on_exception`` then removes its patches. Hooks on tensors and modules go through ``self._guard.attempt``.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.__module__.startswith("lightning_sgd."):  # a user's hooks stay as they are written
            _guard_hooks(cls)

    def __init__(self) -> None:
        self._guard = Guard(self)
        self._has_cleaned_up = False
        self._result_store = ResultStore()

    def _before_step(self, trainer: Trainer, function: Callable[..., None], *args: Any) -> None:
        """Call a function once, when the hooks of the user have prepared the module and the next batch."""
        request = partial(
            self._guard.call, f"after {self._guard.position}", partial(function, *args)
        )
        observe(trainer).requests.append(request)

    def _after_stop(self, trainer: Trainer, hook: str) -> None:
        rendezvous = self._guard.rendezvous
        if rendezvous is not None and rendezvous.awaited_in == f"after {self._guard.position}":
            self._before_step(trainer, lambda: None)
        if not self._has_cleaned_up:
            self._has_cleaned_up = True
            error = RuntimeError(self._guard.cause)
            with suppress(Exception):  # the state may be inconsistent, and the cause is reported
                self.on_exception(trainer, trainer.lightning_module, error)
        if hook == "on_train_end":
            finding = Finding(
                severity="info",
                code="internal_error",
                summary="stopped after an internal error; see the warning.",
                details=f"The error was {self._guard.cause}.",
            )
            report_findings(trainer, self, [finding])


def _guarded_hook(name: str, hook: Callable[..., None]) -> Callable[..., None]:
    @wraps(hook)
    def call(self: GuardedCallback, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        if self._guard.is_active:  # through `super()`
            return hook(self, trainer, *args, **kwargs)
        # A subclass may have replaced `setup`.
        if name == "setup" or (name == "on_fit_start" and not self._guard.is_set_up):
            self._guard = Guard(self, trainer)
            self._has_cleaned_up = False
        elif name == "on_train_start" and not Run.of(trainer).has_no_steps:
            preflight(trainer, self)  # all ranks take part, also one whose monitor has stopped
        bound = partial(hook, self, trainer, *args, **kwargs)
        self._guard.call_hook(name, trainer.global_step, bound)
        return self._after_stop(trainer, name) if self._guard.cause else None

    return call


def _guarded_method(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: GuardedCallback, *args: Any, **kwargs: Any) -> Any:
        result = self._guard.attempt(method, self, *args, **kwargs)
        return {} if result is None and method.__name__ == "state_dict" else result

    return call


def _guard_hooks(cls: type) -> None:
    """Run the hooks that one of our classes defines through the monitor's guard."""
    for name, hook in list(vars(cls).items()):
        if name in ("state_dict", "on_fit_end", "teardown"):  # also after the monitor has stopped
            setattr(cls, name, _guarded_method(hook))
        elif (
            name.startswith(("setup", "on_")) and hasattr(Callback, name) and name != "on_exception"
        ):
            setattr(cls, name, _guarded_hook(name, hook))
