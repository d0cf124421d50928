"""Turn an error in a monitor's own code into one warning, and stop that monitor on all ranks."""

from __future__ import annotations

import inspect
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Protocol, TypeVar

from lightning.pytorch import Callback, Trainer

from lightning_sgd._inputs.errors import is_internal, is_out_of_memory
from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._lightning.namespaces import KNOWN_PACKAGES
from lightning_sgd._run.observer import observe
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.run import Run
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.rendezvous import ACTIVE, PeerStopped, Rendezvous

T = TypeVar("T")
C = TypeVar("C", bound=type)


class Guard:
    """Run the code of one monitor during one ``fit``.

    Errors that are not internal propagate, and so do those from methods that the user has overridden.

    Attributes:
        cause: The error after which the monitor has stopped; ``None`` while it runs.
        has_cleaned_up: Whether the stopped monitor has removed its patches.
        is_active: Whether guarded code is running.
        position: Names the current call of a hook.
        rendezvous: ``None`` on a single rank.
    """

    def __init__(self, monitor: object, trainer: Trainer | None = None) -> None:
        self.cause: str | None = None
        self.has_cleaned_up = False
        self.is_active = False
        self.is_set_up = trainer is not None
        self.position = ""
        self.rendezvous: Rendezvous | None = None
        self._name = type(monitor).__name__
        self._rank = 0 if trainer is None else trainer.global_rank
        self._user_modules = _overriding_modules(monitor)
        self._num_calls = Counter[str]()
        self._last_step = -1
        if trainer is not None and trainer.world_size > 1:
            self.rendezvous = Rendezvous(self._rank, trainer.strategy.root_device)

    def call_hook(self, name: str, step: int, hook: Callable[[], object]) -> None:
        """Run a hook of Lightning at an optimizer step; all ranks call this, also if their monitor has stopped."""
        self._num_calls[name] += 1
        self.position = f"{name} {self._num_calls[name]}"
        ends_step = name == "on_train_batch_end" and step != self._last_step
        if ends_step:
            self._last_step = step
        self.call(self.position, hook, ends_step)

    def call(self, position: str, function: Callable[[], object], ends_step: bool = False) -> None:
        """Run a function that may communicate, unless the monitor has stopped."""
        if (rendezvous := self.rendezvous) is not None:
            rendezvous.enter(position, ends_step)
        token = ACTIVE.set(rendezvous)
        try:
            if self.cause is None:
                self.attempt(function)
            if rendezvous is not None:
                rendezvous.leave()
        except PeerStopped as stopped:
            self._report(printable(stopped))
        finally:
            ACTIVE.reset(token)

    def call_before_step(self, trainer: Trainer, function: Callable[..., None], *args: Any) -> None:
        """Call a function once, when the hooks of the user have prepared the module and the next batch."""
        request = partial(self.call, f"after {self.position}", partial(function, *args))
        observe(trainer).requests.append(request)

    def join_peers_before_step(self, trainer: Trainer) -> None:
        """After stopping, tell the ranks that wait for this one in :meth:`call_before_step`."""
        if self.rendezvous is not None and self.rendezvous.awaited_in == f"after {self.position}":
            self.call_before_step(trainer, lambda: None)

    def attempt(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T | None:
        """Return a function's result, or ``None`` after an internal error; for hooks on tensors and modules too."""
        if self.is_active:
            return function(*args, **kwargs)
        self.is_active = True
        try:
            return function(*args, **kwargs)
        except Exception as error:
            frames = traceback.walk_tb(error.__traceback__)
            places = [(frame.f_globals.get("__name__"), line) for frame, line in frames]
            is_inherited = self._user_modules.isdisjoint(module for module, _ in places)
            if not (is_internal(error) if is_inherited else is_out_of_memory(error)):
                raise
            self.stop("{!r:.300} in {}, line {}".format(error, *places[-1]))
            return None
        finally:
            self.is_active = False

    def stop(self, cause: str) -> None:
        """Stop the monitor on this rank now, and on the others before they next communicate."""
        if self.cause is None and self.rendezvous is not None:
            self.rendezvous.stop(cause)
        self._report(cause)

    def _report(self, cause: str) -> None:
        if self.cause is None:
            self.cause = cause
            if self._rank == 0:
                warn_no_effect(
                    f"{self._name} has stopped after an internal error, and training continues: {cause}. "
                    "Please report this."
                )


class _Guarded(Protocol):
    """What the guarded hooks ask of their monitor."""

    _guard: Guard

    def _after_stop(self, trainer: Trainer, hook: str) -> None: ...


def guard_hooks(cls: C) -> C:
    """Run the hooks that one of our classes defines through the monitor's guard."""
    for name, hook in list(vars(cls).items()):
        is_hook = name.startswith(("setup", "on_")) and hasattr(Callback, name)
        if name in ("state_dict", "on_fit_end", "teardown"):  # also after the monitor has stopped
            setattr(cls, name, _guarded_method(hook))
        elif is_hook and name != "on_exception":
            setattr(cls, name, _guarded_hook(name, hook))
    return cls


def _guarded_hook(name: str, hook: Callable[..., None]) -> Callable[..., None]:
    @wraps(hook)
    def call(self: _Guarded, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        if self._guard.is_active:  # through `super()`
            hook(self, trainer, *args, **kwargs)
            return
        # A subclass may have replaced `setup`.
        if name == "setup" or (name == "on_fit_start" and not self._guard.is_set_up):
            self._guard = Guard(self, trainer)
        elif name == "on_train_start" and not Run.of(trainer).has_no_steps:
            preflight(trainer, self)  # all ranks take part, also one whose monitor has stopped
        bound = partial(hook, self, trainer, *args, **kwargs)
        self._guard.call_hook(name, trainer.global_step, bound)
        if self._guard.cause:
            self._guard.join_peers_before_step(trainer)
            self._after_stop(trainer, name)

    return call


def _guarded_method(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: _Guarded, *args: Any, **kwargs: Any) -> Any:
        result = self._guard.attempt(method, self, *args, **kwargs)
        return {} if result is None and method.__name__ == "state_dict" else result

    return call


def _overriding_modules(monitor: object) -> set[str]:
    """Return the modules of the user's subclasses, and of the functions that replace methods on the instance."""
    kind = type(monitor)
    replaced = (x for name, x in vars(monitor).items() if callable(getattr(kind, name, None)))
    owners = *kind.__mro__, *filter(inspect.isfunction, replaced)
    return {x.__module__ for x in owners if not str(x.__module__).startswith(KNOWN_PACKAGES)}
