"""Restore the random generators that extra passes draw from, wherever the user keeps them."""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, partial
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import (
    _get_current_dispatch_mode,
    _pop_mode_temporarily,
)

from lightning_sgd._lightning.namespaces import KNOWN_PACKAGES
from lightning_sgd._tensors.watcher import Watcher
from lightning_sgd.callbacks._monitoring.copy_on_write import restore_all
from lightning_sgd.callbacks._monitoring.module_state import (
    ATOMS,
    COLLECTIONS,
    GENERATORS,
    MAX_ENTRIES,
    is_no_state,
    undo_generator,
)

_ATOM_TYPES = frozenset(ATOMS)
_WRAPPERS = MethodType, BuiltinMethodType, partial


@contextmanager
def generators_kept(module: object, *others: object) -> Iterator[None]:
    """Restore each ``torch.Generator`` that the block draws from, and all generators that the objects' code names.

    Draws from those of NumPy and Python cannot be intercepted, so these are looked for in globals, closures and
    class attributes.
    """
    package = type(module).__module__.partition(".")[0]
    named = list(map(undo_generator, _named_generators([module, *others], package)))
    watcher = _DrawWatcher()
    try:
        with watcher:
            yield
    finally:
        # The named ones last: the block may have seeded them before its first draw.
        restore_all([*watcher.undo.values(), *named])


def draws_unwatched() -> AbstractContextManager[Any]:
    """Stop intercepting calls while samples are loaded, which takes several of them for each sample."""
    is_watching = isinstance(_get_current_dispatch_mode(), _DrawWatcher)
    return _pop_mode_temporarily() if is_watching else nullcontext()


class _DrawWatcher(Watcher):
    def __init__(self) -> None:
        super().__init__()
        self.undo: dict[int, Callable[[], object]] = {}

    def __torch_dispatch__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        for each in (*args, kwargs and kwargs.get("generator")):
            if type(each) is torch.Generator:  # one generator may come in several Python objects
                address = each._cdata  # type: ignore[attr-defined]  # missing from torch's stub
                self.undo[address] = self.undo.get(address) or undo_generator(each)
        return func(*args, **(kwargs or {}))


def _named_generators(roots: list[Any], package: str) -> Iterator[Any]:
    seen: dict[int, Any] = {}
    while roots:
        value = roots.pop()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if not issubclass(type(value), GENERATORS):
            roots += _referents(value, package)
        elif not isinstance(value, random.SystemRandom):  # has no state
            yield value


def _referents(value: Any, package: str) -> Iterable[Any]:
    """Return what an object holds, or what a function or class of the user names."""
    kind = type(value)
    if kind is FunctionType:
        return _named_by(value) if _is_users(value.__module__, package) else ()
    if issubclass(kind, type):
        if not _is_users(value.__module__, package):
            return ()
        return (*vars(value).values(), *value.__bases__)
    if issubclass(kind, COLLECTIONS):
        # By the built-in method, since that of a subclass may do anything.
        base: Any = next(x for x in kind.__mro__ if x in COLLECTIONS)
        if base.__len__(value) > MAX_ENTRIES:
            return ()
    elif kind not in _WRAPPERS and (
        issubclass(kind, Tensor) or (is_no_state(value) and not _is_users(kind.__module__, package))
    ):
        return ()
    held = gc.get_referents(value)  # entries, attributes and slots, without running the user's code
    return () if _ATOM_TYPES.issuperset(map(type, held)) else held


def _named_by(function: FunctionType) -> list[Any]:
    names = _names_in(function.__code__)
    found = [function.__globals__.get(name) for name in names]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            found.append(cell.cell_contents)
    found += [vars(x).get(name) for x in found if type(x) is ModuleType for name in names]
    return [*found, function.__defaults__, vars(function)]


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_names_in(x) for x in code.co_consts if type(x) is CodeType))


@cache
def _is_users(module: str | None, package: str) -> bool:
    """Return whether code is the user's: in the package of the LightningModule, or not installed."""
    name = str(module)
    file = str(getattr(sys.modules.get(str(module)), "__file__", ""))
    top = name.partition(".")[0]
    if name.startswith(KNOWN_PACKAGES) or top in sys.stdlib_module_names:
        return False
    return top == package or "-packages" not in file
