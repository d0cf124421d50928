"""Tell errors that must reach the user from internal ones, which end only the measurement.

An error is internal unless it is marked where it is raised, or at a boundary that it crosses. A mark is an attribute,
so users still see and catch the built-in types. The innermost mark counts.
"""

from __future__ import annotations

import re
from contextlib import ContextDecorator
from typing import TypeVar

E = TypeVar("E", bound=BaseException)

_ORIGIN = "_lightning_sgd_origin"
# On the CPU and on MPS, torch raises a plain RuntimeError.
_OUT_OF_MEMORY = re.compile("DefaultCPUAllocator|MPS backend out of memory")


class _Boundary(ContextDecorator):
    def __init__(self, origin: str) -> None:
        self._origin = origin

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            vars(error).setdefault(_ORIGIN, self._origin)


foreign_code = _Boundary("foreign")
"""Context manager and decorator for the user's model, data and functions, and for collectives."""
own_code = _Boundary("own")
"""For this package's hooks, which foreign code calls."""


def deliberate(error: E) -> E:
    """Mark an error as the rejection of an argument, a model or its data, and return it."""
    vars(error)[_ORIGIN] = "check"
    return error


def is_deliberate(error: BaseException) -> bool:
    """Return whether :func:`deliberate` has marked an error."""
    return vars(error).get(_ORIGIN) == "check"


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed, on any device."""
    from torch import OutOfMemoryError  # the command prints its help without torch

    is_untyped = type(error) is RuntimeError and _OUT_OF_MEMORY.search(str(error)) is not None
    return is_untyped or isinstance(error, (OutOfMemoryError, MemoryError))


def is_internal(error: Exception) -> bool:
    """Return whether training can continue without what has failed. It needs less memory than a measurement."""
    is_own = vars(error).get(_ORIGIN, "own") == "own" and not isinstance(error, Warning)
    return is_own or is_out_of_memory(error)
