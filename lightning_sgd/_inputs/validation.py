"""Argument validation, the package's error format and its two warning categories."""

from __future__ import annotations

import math
import re
import sys
import warnings
from types import NoneType
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

import numpy as np

from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.spelling import suggestion

if TYPE_CHECKING:
    from types import FrameType

LIBRARIES = frozenset(
    {
        "lightning_sgd",
        "torch",
        "torchmetrics",
        "lightning",
        "pytorch_lightning",
        "lightning_fabric",
        "lightning_utilities",
        "jsonargparse",
        "contextlib",
        "functools",
        "multiprocessing",
        "threading",
    }
)
"""Top-level packages whose frames are skipped when a warning is attributed to user code."""


class NoEffectWarning(UserWarning):
    """Warning for a setting that has no effect in the current configuration."""


class OutsideIntendedUseWarning(UserWarning):
    """Warning for a method used outside the assumptions of its paper."""


class InputError(ValueError):
    """A file or folder that a run cannot use. The CLI prints the message without a traceback."""


class MissingInputError(InputError, FileNotFoundError):
    """A missing file, which callers can catch as they would Lightning's ``FileNotFoundError``."""


class Words(str):
    """A description that error messages print without quotes, in place of an uninformative value.

    Example:
        >>> Words("a sparse one")
        a sparse one
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def expect(condition: bool, argument: str, expected: str, got: object, remedy: str) -> None:
    """Raise a ``ValueError`` in the package's standard format unless ``condition`` holds.

    Args:
        condition: What must be true.
        expected: What the argument should be, continuing "to be …".
        got: The actual value, or :class:`Words` that describe it.
        remedy: One sentence that tells the user what to change.

    Example:
        >>> expect(False, "alpha", "in (0, 1)", 2.0, "Try the default, 0.05.")
        Traceback (most recent call last):
        ...
        ValueError: Expected `alpha` to be in (0, 1), got 2.0. Try the default, 0.05.
    """
    if not condition:
        raise bad_value(argument, expected, got, remedy)


def bad_value(argument: str, expected: str, got: object, remedy: str) -> ValueError:
    """Return the error that :func:`expect` raises."""
    message = f"Expected `{argument}` to be {expected}, got {got!r}. {remedy}"
    return deliberate(ValueError(_escaped(message)))


def expect_one_of(
    value: object, choices: Any, argument: str, remedy: str = "Choose one of them."
) -> None:
    """Raise a ``ValueError`` that suggests the closest match unless ``value`` is one of a ``Literal``'s values.

    The command line checks such arguments by their types; Python does not.

    Args:
        choices: A ``Literal``, or a union of them, possibly with ``None``.
        remedy: Advice to show if there is no close match.

    Example:
        >>> expect_one_of("bf16", Literal["full", "bfloat16"], "wire_dtype")
        Traceback (most recent call last):
        ...
        ValueError: Expected `wire_dtype` to be one of full, bfloat16, got 'bf16'. Did you mean 'bfloat16'?
    """
    words = literal_values(choices)
    # Scalars alone: arrays compare element by element.
    if isinstance(value, (str, int, float, np.generic, NoneType)) and value in words:
        return
    texts = [word for word in words if isinstance(word, str)]
    # The cut-off finds abbreviations such as bf16, and leaves out words that share only some letters.
    cutoff = 0.5
    numbers = re.findall(r"\d+", str(value))
    if numbers and re.search(r"\d", "".join(texts)):  # another number is no misspelling
        cutoff = 0.0
        texts = [x for x in texts if re.findall(r"\d+", x) == numbers]
    remedy = suggestion(value, texts, cutoff) or remedy
    expect(False, argument, f"one of {', '.join(map(str, words))}", value, remedy)


def expect_switch(value: object, argument: str, *, may_be_none: bool = False) -> None:
    """Raise a ``ValueError`` unless ``value`` is a boolean. A string such as "no" would be truthy.

    Example:
        >>> expect_switch("no", "maximize")
        Traceback (most recent call last):
        ...
        ValueError: Expected `maximize` to be True or False, got 'no'. Write it without quotes.
    """
    fits = isinstance(value, bool) or (may_be_none and value is None)
    expected = "True, False or None" if may_be_none else "True or False"
    expect(fits, argument, expected, value, "Write it without quotes.")


def literal_values(choices: Any) -> tuple[Any, ...]:
    """List the values of a ``Literal``, or of a union with ``Literal`` types, in order.

    Example:
        >>> literal_values(Literal["auto", "svd"] | None)
        ('auto', 'svd', None)
    """
    if choices is NoneType:
        return (None,)
    if get_origin(choices) is Literal:
        return get_args(choices)
    return tuple(word for part in get_args(choices) for word in literal_values(part))


def is_finite_at_least(value: float, bound: float) -> bool:
    """Return whether ``value`` is a finite number of at least ``bound``. False for NaN and booleans.

    Example:
        >>> is_finite_at_least(0.1, 0.0), is_finite_at_least(float("nan"), 0.0)
        (True, False)
    """
    try:
        return not _is_boolean(value) and math.isfinite(value) and value >= bound
    except TypeError:  # text or None, from YAML
        return False


def is_number(value: object) -> bool:
    """Return whether ``value`` is a number, including infinity. False for NaN and booleans."""
    if _is_boolean(value) or not isinstance(value, (int, float)):
        return False
    return not math.isnan(value)


def is_whole(value: object, least: int = 0) -> bool:
    """Return whether ``value`` is an integer of at least ``least``.

    Example:
        >>> is_whole(4), is_whole(2.5), is_whole("4"), is_whole(0, least=1)
        (True, False, False, False)
    """
    if _is_boolean(value) or not isinstance(value, (int, float)):
        return False
    return value >= least and value % 1 == 0


def _is_boolean(value: object) -> bool:
    # Python takes True for 1: `lr: yes` in YAML would be a learning rate.
    return isinstance(value, (bool, np.bool_))


def expect_whole(value: object, least: int, argument: str, remedy: str) -> None:
    """Raise a ``ValueError`` unless ``value`` is an integer of at least ``least``."""
    kind = "" if is_whole(value, -sys.maxsize) else "an integer of "
    expect(is_whole(value, least), argument, f"{kind}at least {least}", value, remedy)


def warn_no_effect(message: str) -> None:
    """Emit a :class:`NoEffectWarning` attributed to user code."""
    warn_at_user_line(message, NoEffectWarning)


def warn_outside_intended_use(message: str) -> None:
    """Emit an :class:`OutsideIntendedUseWarning` attributed to user code."""
    warn_at_user_line(message, OutsideIntendedUseWarning)


def warn_at_user_line(message: str, category: type[Warning] = UserWarning) -> None:
    """Warn with the file and line of the user's code: what built the object, or called ``fit``.

    A fixed ``stacklevel`` cannot know how many frames of this package, of torch and of Lightning lie between.
    """
    frame = _user_frame()
    warnings.warn_explicit(
        _escaped(message),
        category,
        filename=frame.f_code.co_filename,
        lineno=frame.f_lineno,
        # Code that runs in a bare dictionary has no name, and Python keeps silent where it gets none.
        module=frame.f_globals.get("__name__") or "__main__",
        # Python keeps here what it has shown already, so that "once per line" means the user's line.
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


def _escaped(message: str) -> str:
    """Write control characters as ``repr`` does, so that the name of a layer cannot drive the terminal."""
    return "".join(x if x.isprintable() or x == "\n" else repr(x)[1:-1] for x in message)


def _user_frame() -> FrameType:
    """Find the innermost frame outside the libraries, or outside this package if a thread has no such frame."""
    caller = _innermost_outside(frozenset({"lightning_sgd"}))
    return _innermost_outside(LIBRARIES, default=caller)


def _innermost_outside(packages: frozenset[str], default: FrameType | None = None) -> FrameType:
    # Compared by module name, not by file: callbacks and strategies are links to folders outside the package's, and
    # the methods that a dataclass generates have no file.
    frame: FrameType | None = sys._getframe()
    last = frame
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in packages:
            return frame
        last, frame = frame, frame.f_back
    found = default or last
    assert found is not None
    return found
