"""What the mixin adds to the parsers of a LightningCLI, whichever class they have."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, cast

from lightning.pytorch.cli import LRSchedulerTypeTuple

from lightning_sgd.cli.scheduler_interval import accept_interval, add_interval_argument

if TYPE_CHECKING:
    from jsonargparse import Namespace
    from lightning.pytorch.cli import LightningArgumentParser as Base
else:
    Base = object


class Extended(Base):
    """A parser that knows ``lr_scheduler.interval``, and saves no option of ours that is not in use."""

    _own_options: tuple[str, ...] = ()

    def add_own_option(self, name: str, **settings: Any) -> None:
        """Add an option that a plain LightningCLI would reject."""
        self.add_argument(f"--{name}", **settings)
        self._own_options += (name,)

    def dump(self, namespace: Namespace, *args: Any, **kwargs: Any) -> str:
        """Write a config without those of our options that have their defaults."""
        if self._own_options:
            namespace = namespace.clone()
        for name in self._own_options:
            if namespace.get(name) == self.get_default(name):
                namespace.pop(name, None)
        text: str = super().dump(namespace, *args, **kwargs)
        return text

    def add_lr_scheduler_args(
        self,
        lr_scheduler_class: Any = LRSchedulerTypeTuple,
        nested_key: str = "lr_scheduler",
        link_to: str = "AUTOMATIC",
    ) -> None:
        """Add the option of a scheduler, with ``interval`` beside its ``class_path``."""
        super().add_lr_scheduler_args(lr_scheduler_class, nested_key, link_to)
        if link_to == "AUTOMATIC" and isinstance(lr_scheduler_class, tuple):
            accept_interval(self, nested_key)

    def add_class_arguments(
        self, class_type: Any, nested_key: str | None = None, *args: Any, **kwargs: Any
    ) -> list[str]:
        """Add the arguments of a class, and ``interval`` to those of the scheduler in ``lr_scheduler``."""
        names: list[str] = super().add_class_arguments(class_type, nested_key, *args, **kwargs)
        # Not for a scheduler inside another object, which jsonargparse instantiates with all of its arguments.
        is_help = nested_key in {"lr_scheduler", "lr_scheduler.init_args"}
        if is_help or kwargs.get("instantiate") is False:
            add_interval_argument(self, class_type, nested_key)
        return names

    def __reduce__(self) -> tuple[Any, ...]:
        """Reach a spawned rank, although the class cannot be imported."""
        return _empty_parser, (type(self).__bases__[-1],), vars(self)


def extend(parser: Base) -> Extended:
    """Give a parser a subclass of its class. jsonargparse creates the parsers of nested classes from that."""
    if not isinstance(parser, Extended):
        parser.__class__ = _extended_class(cast("type", type(parser)))
    return cast("Extended", parser)


@cache
def _extended_class(base: type) -> type:
    return type(base.__name__, (Extended, base), {})


def _empty_parser(base: type) -> object:
    return object.__new__(_extended_class(base))
