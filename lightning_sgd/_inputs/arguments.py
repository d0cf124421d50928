"""Annotation-based conversion and checking of public arguments, and a parser for calls written as strings."""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from datetime import timedelta
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, bad_value, expect, expect_switch

# Private: jsonargparse looks up the names in a wrapped signature in this module first.
_Checked = TypeVar("_Checked", bound=Callable[..., Any])

_CONTAINERS = frozenset({list, tuple, dict, Sequence, Mapping})
_DURATION = re.compile(
    r"(?:(?P<days>\d+) days?, )?(?P<hours>\d+):(?P<minutes>\d+):(?P<seconds>\d+\.?\d*)"
)
_NAMES_IN_GROUPS = frozenset({"params", "param_names", "name", "blocks"})
"""Keys of a parameter group whose strings are names, even if they look like numbers."""


def plain_data(value: Any, *, parse_numbers: bool = False) -> Any:
    """Recursively convert mappings, sequences and NumPy values to built-in types. Other objects are left unchanged.

    A checkpoint that holds OmegaConf containers or NumPy values cannot be loaded with ``weights_only=True``.

    Args:
        parse_numbers: Also convert numeric strings. YAML parses ``1e-3`` as a string.

    Example:
        >>> plain_data({"betas": np.array([0.5, 0.25]), "ranks": range(2), "lr": "1e-3"}, parse_numbers=True)
        {'betas': [0.5, 0.25], 'ranks': [0, 1], 'lr': 0.001}
    """
    if isinstance(value, (np.ndarray, np.generic)):
        value = value.tolist()
    if isinstance(value, str):
        return _parse_number(value) if parse_numbers else value
    convert = functools.partial(plain_data, parse_numbers=parse_numbers)
    if isinstance(value, Mapping):
        return {convert(key): convert(item) for key, item in value.items()}
    is_record = isinstance(value, tuple) and hasattr(value, "_fields")
    if isinstance(value, Sequence) and not isinstance(value, bytes) and not is_record:
        return (tuple if isinstance(value, tuple) else list)(map(convert, value))
    return value


def plain_group(group: Mapping[str, Any]) -> dict[str, Any]:
    """Apply :func:`plain_data` to an optimizer's parameter group, which has no annotations to go by."""
    return {k: plain_data(v, parse_numbers=k not in _NAMES_IN_GROUPS) for k, v in group.items()}


def _parse_number(text: str) -> int | float | str:
    # Integers first: a count must not become 1.0.
    for kind in (int, float):
        with contextlib.suppress(ValueError):
            return kind(text)
    return text


def check_arguments(target: _Checked) -> _Checked:
    """Decorate a class or function to convert its arguments to plain data and check them against their annotations.

    A list or dict argument accepts any sequence, NumPy array or mapping, and a numeric one accepts numeric strings.
    Functions also convert arrays to tensors, and reject objects of other types and non-finite numbers. Constructors
    check those themselves, with remedies of their own.

    Example:
        >>> @check_arguments
        ... def double(values: Tensor, factor: float = 2.0) -> Tensor:
        ...     return values * factor
        >>> double(np.array([1.5]), "2")
        tensor([3.], dtype=torch.float64)
        >>> double("x")
        Traceback (most recent call last):
        ...
        ValueError: Expected `values` to be a Tensor, got 'x'. See the documentation of `double`.
    """
    is_class = isinstance(target, type)
    function: Any = cast("Any", target).__init__ if is_class else target
    parameters = inspect.signature(function).parameters
    names = [name for name, each in parameters.items() if each.kind < each.VAR_POSITIONAL]

    def read(name: str, value: Any) -> Any:
        argument = _annotated(function).get(name)
        if argument is None or type(value) in argument.unchecked:
            return value
        value = argument.convert(value)
        return value if is_class else argument.check_type(value, function.__name__)

    @functools.wraps(function)
    def check_and_call(*args: Any, **kwargs: Any) -> Any:
        # Python itself reports surplus positional arguments.
        args = (*map(read, names, args), *args[len(names) :])
        kwargs = {name: read(name, value) for name, value in kwargs.items()}
        if not is_class:
            return _call_with_finite_numbers(function, list(parameters), args, kwargs)
        _reject_foreign(target, [name for name in kwargs if name not in parameters])
        return function(*args, **kwargs)

    if not is_class:
        return cast("_Checked", check_and_call)
    cast("Any", target).__init__ = check_and_call
    return target


def _reject_foreign(target: Any, unknown: list[str]) -> None:
    """Raise with a remedy if an unknown argument of a class has one."""
    for name in unknown:
        remedy = foreign_remedy(target, name)
        if remedy:
            raise TypeError(f"{target.__name__} has no argument `{name}`. {remedy}")


def foreign_remedy(cls: object, name: object) -> str:
    """Say what to do with an argument of the class that ``cls`` replaces; empty for any other."""
    return str(getattr(cls, "_foreign_arguments", {}).get(name, ""))


def _call_with_finite_numbers(
    function: Callable[..., Any], names: list[str], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    try:
        result = function(*args, **kwargs)
    except (ArithmeticError, torch.linalg.LinAlgError):  # type: ignore[attr-defined]  # not in the stubs
        # Raised far below, where the argument names are unknown.
        got = Words("values that overflow or underflow")
        expect(False, ", ".join(names), "of moderate magnitude", got, "Rescale them first.")
    # Checked last, because a function that rejects such a number itself states the valid range.
    for name, value in [*zip(names, args, strict=False), *kwargs.items()]:
        for item in _items(value):
            if isinstance(item, float) and not math.isfinite(item):
                expect(False, name, "finite", value, "Check how it was computed.")
    return result


@functools.cache
def _annotated(function: Callable[..., Any]) -> dict[str, _Argument]:
    # Resolved at the first call: an annotation may name a class that is defined later.
    return {name: _Argument(name, hint) for name, hint in get_type_hints(function).items()}


class _Argument:
    """What an annotation accepts.

    Attributes:
        types: The members of the union, without subscripts.
        leaves: The types at any depth of nesting.
        unchecked: The types whose values need neither conversion nor a check. Schedulers pass them at every step.
    """

    def __init__(self, name: str, hint: Any) -> None:
        parts = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
        self.name = name
        self.types: list[Any] = [get_origin(part) or part for part in parts]
        self.leaves = set(_leaves(hint))
        self.unchecked = {kind for kind in self.types if kind in (int, float) or is_dataclass(kind)}
        if name == "seed":
            self.unchecked.clear()
        self.is_numeric = bool({int, float} & self.leaves) and str not in self.leaves
        # Datasets and batches can be sequences too, and must be neither read nor copied.
        self.is_container = bool(_CONTAINERS.intersection(self.types)) or (
            self.is_numeric and Any not in self.leaves and Tensor not in self.types
        )

    def convert(self, given: Any) -> Any:
        """Return the value as plain data, rejecting invalid numbers and booleans."""
        if self.types == [bool] and isinstance(given, str):
            expect_switch(given, self.name)
        if timedelta in self.types and (match := _DURATION.fullmatch(str(given))):
            return timedelta(**{unit: float(x) for unit, x in match.groupdict("0").items()})
        if not (self.is_container or isinstance(given, (str, int, float, np.generic, NoneType))):
            return given
        value = plain_data(given, parse_numbers=self.is_numeric)
        # An argument with named choices has its own check, which lists them.
        if self.is_numeric and Literal not in self.leaves:
            return self._check_numbers(value, given)
        return value

    def _check_numbers(self, value: Any, given: Any) -> Any:
        takes_floats = float in self.leaves
        takes_scalar = int in self.types or float in self.types
        items = _items(value)
        is_scalar = isinstance(value, (int, float))
        if not all(map(self._accepts, items)) or (is_scalar and not takes_scalar):
            if takes_scalar:
                expected = "a number" if takes_floats else "an integer"
            else:
                expected = "a list of numbers" if takes_floats else "a list of integers"
            remedy = "Omit it to use the default, if there is one."
            if any(isinstance(item, str) for item in items):
                remedy = "Remove any quotes. In YAML, write 1e-3 as 1.0e-3."
            raise bad_value(self.name, expected, given, remedy)
        if takes_floats:
            return value
        counts = [int(item) if isinstance(item, float) else item for item in items]
        if self.name == "seed" and is_scalar:
            # torch would overflow only when it seeds a generator, which may be deep into a run.
            expect(
                -(2**63) <= value < 2**64, "seed", "a 64-bit integer", given, "Use a smaller one."
            )
        if type(value) in (list, tuple):
            return type(value)(counts)
        return counts[0]

    def _accepts(self, item: object) -> bool:
        if isinstance(item, float) and float not in self.leaves:
            return item % 1 == 0
        # Other objects, such as tensors, are left to the callee.
        return not isinstance(item, (str, bool, NoneType)) or type(item) in self.leaves

    def check_type(self, value: Any, function: str) -> Any:
        """Return the value, with arrays converted to tensors, if it has one of the annotated types."""
        if Tensor in self.types and isinstance(value, (Tensor, np.ndarray)):
            if isinstance(value, np.ndarray):
                value = torch.tensor(value)
            remedy = "Take the real part, or the absolute value."
            expect(not value.is_complex(), self.name, "real", value.dtype, remedy)
            expect(value.ndim > 0, self.name, "at least 1-dimensional", value, "Pass a vector.")
            # If the argument also accepts other types, an integer tensor may hold indices.
            if value.is_floating_point() or len(self.types) > 1:
                return value
            return value.float() if value.device.type == "mps" else value.double()
        if isinstance(value, list) and tuple in self.types:
            return tuple(value)
        expected = " or ".join("None" if kind is NoneType else kind.__name__ for kind in self.types)
        fits = any(_is_a(value, kind) for kind in self.types)
        expect(fits, self.name, f"a {expected}", value, f"See the documentation of `{function}`.")
        return value


def _leaves(hint: Any) -> Iterator[Any]:
    if get_origin(hint) is Literal or not get_args(hint):
        yield get_origin(hint) or hint
    else:
        for part in get_args(hint):
            if not isinstance(part, list):  # the parameters of a Callable
                yield from _leaves(part)


def _items(value: Any) -> Sequence[Any]:
    return value if type(value) in (list, tuple) else [value]


def _is_a(value: object, kind: Any) -> bool:
    if kind is Any or kind is Literal:
        return True
    if isinstance(value, str) and kind is not str:  # a string is a sequence too
        return False
    return isinstance(value, (int, float) if kind is float else kind)


def named_calls(text: str) -> list[tuple[str, dict[str, Any]]]:
    """Parse names with optional keyword arguments, joined by ``+``, as used in configs in place of objects.

    Example:
        >>> named_calls("bucketing(bucket_size=3)+krum")
        [('bucketing', {'bucket_size': 3}), ('krum', {})]
    """
    # As Python, so that nested brackets and quotes are right.
    return [_named_call(part) for part in _summands(ast.parse(text, mode="eval").body)]


def _summands(node: ast.expr) -> list[ast.expr]:
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return [*_summands(node.left), node.right]
    return [node]


def _named_call(node: ast.expr) -> tuple[str, dict[str, Any]]:
    if isinstance(node, ast.Name):
        return node.id, {}
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Name)) or node.args:
        raise ValueError
    # Literals only: a string in a configuration file must not run code.
    return node.func.id, {str(word.arg): ast.literal_eval(word.value) for word in node.keywords}
