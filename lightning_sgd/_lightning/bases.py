"""Base classes that the Trainer and the LightningCLI of either package accept.

Both test for real subclasses. So when ``pytorch_lightning`` is imported, each class here gets that package's copy of
its base as a second base.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar

from lightning.fabric.accelerators.accelerator import Accelerator as FabricAccelerator
from lightning.fabric.strategies import STRATEGY_REGISTRY
from lightning.fabric.strategies.strategy import Strategy as FabricStrategy
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.accelerators import Accelerator
from lightning.pytorch.strategies import DDPStrategy, Strategy, StrategyRegistry
from packaging.version import Version

from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._lightning.imports import when_imported
from lightning_sgd._lightning.namespaces import (
    STANDALONE,
    copies,
    is_instance,
    is_standalone,
    matching,
)
from lightning_sgd._lightning.patches import Patches

C = TypeVar("C", bound=type)

OLDEST = Version("2.5.2")
"""Oldest supported release of the standalone package, which pip does not enforce."""


def in_both_packages(cls: C) -> C:
    """Derive a class from the standalone copy of its only base too, as soon as that exists."""
    (base,) = cls.__bases__

    def add_base() -> None:
        cls.__bases__ = copies(base)

    when_imported(STANDALONE, add_base)
    return cls


def expect_supported(owner: object, plugin: object) -> None:
    """Reject a trainer or accelerator from a ``pytorch_lightning`` that is too old."""
    if is_standalone(owner) and Version(found := sys.modules[STANDALONE].__version__) < OLDEST:
        raise deliberate(
            RuntimeError(
                f"Expected pytorch-lightning {OLDEST} or newer for {type(plugin).__name__}, got {found}. "
                "Run `pip install --upgrade pytorch-lightning`."
            )
        )


def _needs_trainer(plugin: object) -> str:
    return (
        f"{type(plugin).__name__} needs a Trainer, but was given to Fabric. With Fabric, use the optimizers, the "
        "metrics and `lightning_sgd.functional`."
    )


def _guard_exception_hook(cls: type) -> None:
    """Log an error in the ``on_exception`` of one of our classes. Raised, it would replace the error of the run."""
    hook = vars(cls).get("on_exception")
    if hook is None or not cls.__module__.startswith("lightning_sgd."):
        return

    @wraps(hook)
    def guarded(self: object, *args: Any, **kwargs: Any) -> None:
        try:
            hook(self, *args, **kwargs)
        except Exception as error:  # not a warning, which a filter may turn into an error
            message = "%s could not clean up after the error of the run: %r"
            logging.getLogger("lightning.pytorch").warning(message, type(self).__name__, error)

    cls.on_exception = guarded  # type: ignore[attr-defined]  # found above


@in_both_packages
class TrainerCallback(Callback):
    """A callback for the Trainer of either package."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        _guard_exception_hook(cls)

    def on_after_setup(self, **_: object) -> None:
        """Warn that Fabric, the only caller of this hook, calls no other; raise if the user's loop does."""

        def reject(hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            if not is_instance(args[0] if args else kwargs.get("trainer"), Trainer):
                raise TypeError(_needs_trainer(self))
            return hook(*args, **kwargs)

        for name in vars(Callback):
            if name.startswith("on_") or name == "setup":
                Patches().wrap(self, name, reject)
        warn_no_effect(_needs_trainer(self))


class _FromTrainersPackage:
    """A method or property of ``DDPStrategy``, taken from the package of the strategy's trainer."""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, strategy: Strategy | None, owner: type) -> Any:
        member = getattr(getattr(strategy, "_base_class", DDPStrategy), self.name)
        return member if strategy is None else member.__get__(strategy, owner)


class _PropertyFromTrainersPackage(_FromTrainersPackage):
    def __set__(self, strategy: Strategy, value: object) -> None:
        getattr(getattr(strategy, "_base_class", DDPStrategy), self.name).__set__(strategy, value)


@in_both_packages
class TrainerDDPStrategy(DDPStrategy):
    """``DDPStrategy`` for the Trainer of either package, which the accelerator identifies."""

    _precision = None  # Fabric reads it before it sets the accelerator

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        _guard_exception_hook(cls)

    if not TYPE_CHECKING:
        # The members that create or test for objects of their own package.
        checkpoint_io = _PropertyFromTrainersPackage()
        optimizers = _PropertyFromTrainersPackage()
        optimizer_state = _FromTrainersPackage()
        optimizer_step = _FromTrainersPackage()
        setup_optimizers = _FromTrainersPackage()
        _configure_launcher = _FromTrainersPackage()

    @property
    def accelerator(self) -> Accelerator | None:
        """The first thing that a Trainer, or Fabric, gives to its strategy."""
        return self._accelerator

    @accelerator.setter
    def accelerator(self, accelerator: Accelerator) -> None:
        if is_instance(accelerator, FabricAccelerator) and not is_instance(
            accelerator, Accelerator
        ):
            raise TypeError(_needs_trainer(self))
        expect_supported(accelerator, self)
        self._accelerator = accelerator
        self._base_class = matching(accelerator, DDPStrategy)


# Fabric would call our strategies and their names invalid, without the reason; this lets the setter above give it.
FabricStrategy.register(TrainerDDPStrategy)


def register_strategy(name: str, strategy: type, description: str, **settings: Any) -> None:
    """Register a strategy by name in both packages, unless the name is taken."""

    def register(registry: Any) -> None:
        if name not in registry:
            registry.register(name, strategy, description=description, **settings)

    register(StrategyRegistry)
    register(STRATEGY_REGISTRY)
    when_imported(STANDALONE, lambda: register(sys.modules[STANDALONE].strategies.StrategyRegistry))
