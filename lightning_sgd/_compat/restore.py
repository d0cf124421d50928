"""Apply the alias table to modules and classes."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from inspect import getattr_static, signature
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from lightning_sgd._compat.aliases import MEMBERS, MODULES, NAMES
from lightning_sgd._compat.pickles import complete_old_pickles

ROOT = "lightning_sgd"


def restore_old_names() -> None:
    """Apply the whole table and the defaults for pickles, once, after the subpackages are imported."""
    for old, new in MODULES.items():
        alias_module(f"{ROOT}.{old}", import_module(f"{ROOT}.{new}"))
    for old, new in NAMES.items():
        path, name = old.split(":")
        setattr(import_module(f"{ROOT}.{path}"), name, resolve_name(f"{ROOT}.{new}"))
    for path, renames in MEMBERS.items():
        alias_members(resolve_name(f"{ROOT}.{path}"), renames)
    complete_old_pickles()


def alias_module(path: str, target: ModuleType) -> None:
    """Make the public names of ``target`` importable from ``path``, which is created unless it exists."""
    if find_spec(path) is None:
        spec = ModuleSpec(path, loader=None, is_package=hasattr(target, "__path__"))
        sys.modules[path] = module_from_spec(spec)
    module = import_module(path)
    parent, _, name = path.rpartition(".")
    # The parent may export a function of this name by now, such as `functional.critical_batch_size`. The function
    # stays, and carries the module's names as attributes, so that both readings of the path work.
    attribute = vars(sys.modules[parent]).setdefault(name, module)
    public = {key: value for key, value in vars(target).items() if not key.startswith("_")}
    for key, value in public.items():
        vars(attribute).setdefault(key, value)
        present = vars(module).setdefault(key, value)
        # The reverse: a submodule has taken the name of a function, such as `spectra.singular_values`.
        if isinstance(present, ModuleType) and callable(value):
            members = {"__call__": staticmethod(value), "__signature__": signature(value)}
            present.__class__ = type("CallableModule", (ModuleType,), members)


class MemberAlias:
    """A descriptor that forwards to the member ``name`` of the class ``owner``."""

    def __init__(self, owner: type, alias: str, name: str) -> None:
        self.owner, self.alias, self.name = owner, alias, name

    def __get__(self, instance: Any, cls: type | None = None) -> Any:
        if instance is None:
            return getattr(self.owner, self.name, self)
        if getattr_static(type(instance), self.alias) is self:
            return getattr(instance, self.name)
        # Reached through `super()`: looking the new name up on the instance would call the override again.
        member = getattr_static(self.owner, self.name)
        return member.__get__(instance, cls) if hasattr(member, "__get__") else member

    def __set__(self, instance: Any, value: Any) -> None:
        setattr(instance, self.name, value)

    def __delete__(self, instance: Any) -> None:
        delattr(instance, self.name)


def alias_members(base: type[Any], renames: Mapping[str, str]) -> None:
    """Give members their old names back, in ``base`` and in its present and future subclasses.

    Every class that defines one name of a pair gets the other. An override under either name is therefore called, and
    ``super()`` reaches the next override whichever name that one uses.
    """
    for old, new in renames.items():
        setattr(base, old, MemberAlias(base, old, new))
    own_hook = vars(base).get("__init_subclass__")

    def link(cls: type[Any]) -> None:
        for owner in cls.__mro__[: cls.__mro__.index(base)]:  # mixins too
            _link_names(owner, renames)
        for subclass in cls.__subclasses__():
            link(subclass)

    def init_subclass(cls: type, /, **kwargs: Any) -> None:
        hook = own_hook.__get__(None, cls) if own_hook else super(base, cls).__init_subclass__
        hook(**kwargs)
        link(cls)

    link(base)
    base.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]  # typed as bound


def _link_names(owner: type, renames: Mapping[str, str]) -> None:
    defined = vars(owner)
    for old, new in renames.items():
        if old in defined and new not in defined:
            setattr(owner, new, defined[old])
    for old, new in renames.items():  # afterwards, because a member may have several old names
        if new in defined and old not in defined:
            setattr(owner, old, MemberAlias(owner, old, new))
