"""Patch attributes of other objects, and fail clearly when a target does not exist."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import isdatadescriptor
from typing import Any
from weakref import WeakValueDictionary

import lightning

from lightning_sgd._inputs.errors import deliberate


class MissingTargetError(RuntimeError):
    """Lightning lacks something that we use. Not an ``AttributeError``, which ``hasattr`` would swallow."""


def require(owner: object, name: str) -> Any:
    """Return an attribute that Lightning does not promise to keep."""
    try:
        return getattr(owner, name)
    except AttributeError as error:
        raise _unsupported(owner, name, "does not exist") from error


def assign(owner: object, name: str, value: object) -> None:
    """Set such an attribute for good; a plain assignment would silently create it."""
    require(owner, name)
    setattr(owner, name, value)


class Patches:
    """The patches of one plug-in: register them, keep this handle, and remove them together.

    Patches of the same attribute stack, and can be removed in any order. As a context manager, it removes its patches
    on exit. Registering raises :class:`MissingTargetError` if the attribute does not exist or is a property.

    Example:
        >>> from types import SimpleNamespace
        >>> loop = SimpleNamespace(run=lambda: 1)
        >>> with Patches() as patches:
        ...     patches.wrap(loop, "run", lambda original: original() + 1)
        ...     loop.run()
        2
        >>> loop.run()
        1
    """

    def __init__(self) -> None:
        self._patches: list[_Patch] = []

    def replace(self, owner: object, name: str, value: object) -> None:
        """Replace an attribute of an object or a class. The owner stays picklable if ``value`` is."""
        self._apply(_Patch(owner, name), value)

    def wrap(self, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
        """Call ``wrapper(original, *args, **kwargs)`` in place of a method; on a class, ``args`` include ``self``.

        A patched instance cannot be pickled until :meth:`remove`, so wrap only in hooks, after ranks are spawned.
        """
        patch = _Patch(owner, name)

        @wraps(patch.original)
        def call(*args: Any, **kwargs: Any) -> Any:
            if patch.is_removed:  # another library has kept a reference
                return patch.original(*args, **kwargs)
            return wrapper(patch.original, *args, **kwargs)

        self._apply(patch, call)

    def remove(self) -> None:
        """Remove these patches, and leave those of other plug-ins in effect."""
        while self._patches:
            self._patches[-1].remove()
            self._patches.pop()

    def __enter__(self) -> Patches:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def _apply(self, patch: _Patch, value: object) -> None:
        # A patch is listed for as long as it may be in effect, so that `remove` also cleans up after Ctrl-C.
        self._patches.append(patch)
        patch.apply(value)


class _Absent:
    """Marks an attribute that only the class has. A class, so that it keeps its identity in copies."""


class _Stack(list["_Patch"]):
    """The patches of one attribute, oldest first. A subclass, because a list has no weak references."""


# Patches keep their stack and their owner alive, so an `id` is never reused while it is listed.
_STACKS: WeakValueDictionary[tuple[int, str], _Stack] = WeakValueDictionary()


class _Patch:
    def __init__(self, owner: object, name: str) -> None:
        self.owner = owner
        self.name = name
        self.original = require(owner, name)
        if isdatadescriptor(getattr(type(owner), name, None)):
            raise _unsupported(owner, name, "is a property and cannot be patched")
        self.stored = vars(owner).get(name, _Absent)
        self.stack = _STACKS.setdefault((id(owner), name), _Stack())
        self.value: object = _Absent
        self.is_removed = False

    def apply(self, value: object) -> None:
        self.value = value
        self.stack.append(self)
        self._store(value)

    def remove(self) -> None:
        self.is_removed = True
        if self in self.stack:
            self._leave_stack()
        self.value = _Absent  # a wrapper refers to its patch, and that cycle would keep the owner

    def _leave_stack(self) -> None:
        index = self.stack.index(self)
        if self is self.stack[-1]:
            self._store(self.stored)
        elif (above := self.stack[index + 1]).stored is self.value:
            above.original = self.original
            above.stored = self.stored
        del self.stack[index]

    def _store(self, value: object) -> None:
        owner = self.owner
        name = self.name
        if isinstance(owner, type):
            if value is not _Absent:
                setattr(owner, name, value)
            elif name in vars(owner):
                delattr(owner, name)
        # Not `setattr`, which modules intercept.
        elif value is _Absent:
            vars(owner).pop(name, None)
        else:
            vars(owner)[name] = value


def _unsupported(owner: object, name: str, problem: str) -> MissingTargetError:
    kind = owner if isinstance(owner, type) else type(owner)
    return deliberate(
        MissingTargetError(
            f"lightning-sgd needs `{kind.__qualname__}.{name}`, which {problem} with Lightning "
            f"{lightning.__version__}. Upgrade lightning-sgd, or install an earlier release of Lightning."
        )
    )
