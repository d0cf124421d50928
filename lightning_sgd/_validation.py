"""Argument validation, the package's error format and its two warning categories."""

from __future__ import annotations

import contextlib
import difflib
import functools
import inspect
import math
import sys
import warnings
from collections.abc import Callable, Iterator
from types import NoneType, UnionType
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import numpy as np

if TYPE_CHECKING:
    from types import FrameType

T = TypeVar("T")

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


class Words(str):
    """A description that error messages print without quotes, in place of an uninformative value.

    Example:
        >>> Words("a sparse one")
        a sparse one
    """

    __slots__ = ()

    def __repr__(self) -> str:
        """Return the bare text."""
        return str(self)


def expect(condition: bool, argument: str, expected: str, got: object, remedy: str) -> None:
    """Raise a ``ValueError`` in the package's standard format unless ``condition`` holds.

    Args:
        condition: What must be true.
        argument: Name of the argument as the user spells it.
        expected: What the argument should be, continuing "to be …".
        got: The actual value, or :class:`Words` that describe it.
        remedy: One sentence that tells the user what to change.

    Raises:
        ValueError: If ``condition`` is false.

    Example:
        >>> expect(False, "alpha", "in (0, 1)", 2.0, "Try the default, 0.05.")
        Traceback (most recent call last):
        ...
        ValueError: Expected `alpha` to be in (0, 1), got 2.0. Try the default, 0.05.
    """
    if not condition:
        raise ValueError(f"Expected `{argument}` to be {expected}, got {got!r}. {remedy}")


def expect_one_of(
    value: object, choices: Any, argument: str, remedy: str = "Choose one of them."
) -> None:
    """Raise a ``ValueError`` that suggests the closest match unless ``value`` is one of a ``Literal``'s values.

    The command line checks such arguments by their types; Python does not.

    Args:
        value: What the user gave.
        choices: A ``Literal``, or a union of them, possibly with ``None``.
        argument: Name of the argument as the user spells it.
        remedy: Advice to show if there is no close match.

    Raises:
        ValueError: If the value is none of the choices.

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
    near = difflib.get_close_matches(str(value).lower(), texts, n=1, cutoff=0.5)
    remedy = f"Did you mean {near[0]!r}?" if near else remedy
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


def plain_number(value: Any) -> Any:
    """Convert numeric strings and NumPy scalars to Python numbers, recursing into lists, tuples and dicts.

    Other values are returned unchanged. YAML parses ``1e-3`` as a string, and NumPy scalars cannot be loaded from a
    checkpoint with ``weights_only=True``.

    Example:
        >>> plain_number("1e-3"), plain_number(np.float32(0.5)), plain_number(["0.9", 1])
        (0.001, 0.5, [0.9, 1])
    """
    if isinstance(value, str):
        # Integers first: a count must not become 1.0.
        for kind in (int, float):
            with contextlib.suppress(ValueError):
                return kind(value)
    elif isinstance(value, np.generic):
        return value.item()
    elif type(value) is dict:
        return {plain_number(key): plain_number(number) for key, number in value.items()}
    elif type(value) in (list, tuple):
        return type(value)(map(plain_number, value))
    return value


def read_numbers(cls: type[T]) -> type[T]:
    """Decorate a class so that its constructor converts and type-checks numeric arguments.

    Strings are rejected for boolean arguments, because "no" would be truthy.

    YAML parses ``1e-3`` as a string. The CLI converts it, but a script that loads its own config may not.

    Example:
        >>> @read_numbers
        ... class Half:
        ...     def __init__(self, share: float = 0.5) -> None:
        ...         self.share = share
        >>> Half("1e-3").share
        0.001
        >>> Half("x")
        Traceback (most recent call last):
        ...
        ValueError: Expected `share` to be a number, got 'x'. Remove any quotes. In YAML, write 1e-3 as 1.0e-3.
    """
    construct = cls.__init__
    names = list(inspect.signature(construct).parameters)[1:]

    @functools.wraps(construct)
    def read_and_construct(self: T, *args: Any, **kwargs: Any) -> None:
        wanted = number_arguments(construct)
        for key, value in (*zip(names, args, strict=False), *kwargs.items()):
            if isinstance(value, str) and key in switch_arguments(construct):
                expect_switch(value, key)
        # Python itself reports surplus positional arguments.
        named = zip(names, args, strict=False)
        args = (*(read_number(k, v, wanted.get(k)) for k, v in named), *args[len(names) :])
        construct(self, *args, **{k: read_number(k, v, wanted.get(k)) for k, v in kwargs.items()})

    type.__setattr__(cls, "__init__", read_and_construct)
    return cls


class _Numbers(NamedTuple):
    """The types that a numeric argument accepts: directly, and at any depth of nesting."""

    own: frozenset[type]
    within: frozenset[type]


@functools.cache
def switch_arguments(construct: Callable[..., None]) -> frozenset[str]:
    """Return the names of the boolean arguments."""
    return frozenset(key for key, hint in get_type_hints(construct).items() if hint is bool)


_PLAIN = (int, float, bool, str, NoneType)


@functools.cache
def number_arguments(construct: Callable[..., None]) -> dict[str, _Numbers]:
    """Return the arguments that accept numbers but not strings."""
    found = {}
    for key, hint in get_type_hints(construct).items():
        parts = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
        within = frozenset(_plain_types(hint))
        if {int, float} & within and str not in within:
            found[key] = _Numbers(frozenset(part for part in _PLAIN if part in parts), within)
    return found


def _plain_types(hint: Any) -> Iterator[type]:
    if get_origin(hint) is Literal:
        yield str  # such arguments have a check of their own
    elif isinstance(hint, list):  # the arguments of a Callable
        return
    else:
        yield from (plain for plain in _PLAIN if hint is plain)
        for part in get_args(hint):
            yield from _plain_types(part)


def read_number(argument: str, given: Any, wanted: _Numbers | None) -> Any:
    if wanted is None:
        return given
    value = plain_number(given)
    is_list = isinstance(value, (list, tuple))
    is_single = {int, float} & wanted.own
    one, many = ("a number", "numbers") if float in wanted.within else ("an integer", "integers")
    fits = all(_is_wanted(number, wanted.within) for number in (value if is_list else [value]))
    if isinstance(value, (int, float)) and not is_single:
        fits = False
    is_text = isinstance(value, str) or (is_list and any(isinstance(v, str) for v in value))
    remedy = (
        "Remove any quotes. In YAML, write 1e-3 as 1.0e-3."
        if is_text
        else "Omit it to use the default, if there is one."
    )
    expect(fits, argument, one if is_single else f"a list of {many}", given, remedy)
    if float in wanted.within:
        return value
    return type(value)(map(_as_count, value)) if is_list else _as_count(value)


def _as_count(value: Any) -> Any:
    return int(value) if isinstance(value, float) else value


def _is_wanted(value: object, types: frozenset[type]) -> bool:
    if isinstance(value, float) and float not in types:
        return value % 1 == 0
    # What is none of the plain types, such as a tensor, the constructor knows better.
    return not isinstance(value, (str, bool, NoneType)) or type(value) in types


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
        message,
        category,
        filename=frame.f_code.co_filename,
        lineno=frame.f_lineno,
        # Code that runs in a bare dictionary has no name, and Python keeps silent where it gets none.
        module=frame.f_globals.get("__name__") or "__main__",
        # Python keeps here what it has shown already, so that "once per line" means the user's line.
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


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


def expect_lightning(trainer: object, plugin: object) -> None:
    """Reject a Trainer from the standalone ``pytorch_lightning`` package.

    Its classes are distinct from those of ``lightning.pytorch``, so ``isinstance`` checks for ``DDPStrategy`` or
    ``CSVLogger`` would fail silently.
    """
    name = type(plugin).__name__
    package = type(trainer).__module__.partition(".")[0]
    if package == "pytorch_lightning":
        raise TypeError(
            f"Expected the trainer of {name} to be a `lightning.pytorch.Trainer`, got a "
            "`pytorch_lightning.Trainer`. Import all Lightning classes, including `LightningModule`, from "
            "`lightning.pytorch`."
        )
