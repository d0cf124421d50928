"""Annotation-based argument checks for public functions, and a parser for calls written as strings."""

from __future__ import annotations

import ast
import functools
import inspect
import math
from collections.abc import Callable, Mapping
from types import NoneType, UnionType
from typing import Any, Literal, ParamSpec, TypeVar, Union, get_args, get_origin, get_type_hints

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._validation import Words, expect, number_arguments, read_number

P = ParamSpec("P")
R = TypeVar("R")


def check_arguments(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to reject non-finite numbers and arguments that do not match their annotations.

    Numeric strings, NumPy scalars, NumPy arrays and integer tensors are converted. Non-finite tensor elements are left
    to the function.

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
    names = list(inspect.signature(function).parameters)

    @functools.wraps(function)
    def check_and_call(*args: P.args, **kwargs: P.kwargs) -> R:
        read = functools.partial(_read, function)
        # Python itself reports surplus positional arguments.
        named = [read(name, value) for name, value in zip(names, args, strict=False)]
        others: Any = {name: read(name, value) for name, value in kwargs.items()}
        try:
            result = function(*named, *args[len(names) :], **others)  # type: ignore[arg-type]  # as they were given
        except (ArithmeticError, torch.linalg.LinAlgError):  # type: ignore[attr-defined]
            # Raised far below, where nobody knows the names of the arguments.
            got = Words("values that overflow or underflow")
            expect(False, ", ".join(names), "of moderate magnitude", got, "Rescale them first.")
        # Afterwards, because a function that refuses such a number itself says what it may be.
        for name, value in [*zip(names, named, strict=False), *others.items()]:
            expect(_is_finite(value), name, "finite", value, "Check how it was computed.")
        return result

    return check_and_call


@functools.cache
def _types(function: Callable[..., Any]) -> Mapping[str, tuple[Any, ...]]:
    """Return the types that each argument may have."""
    unions = (Union, UnionType)
    hints = get_type_hints(function).items()
    return {key: get_args(hint) if get_origin(hint) in unions else (hint,) for key, hint in hints}


def _read(function: Callable[..., Any], name: str, value: Any) -> Any:
    types = _types(function).get(name, (Any,))
    if isinstance(value, np.ndarray) and Tensor not in types:
        value = value.tolist()
    value = read_number(name, value, number_arguments(function).get(name))
    if Tensor in types:
        value = torch.tensor(value) if isinstance(value, np.ndarray) else value
        if isinstance(value, Tensor):
            remedy = "Take the real part, or the absolute value."
            expect(not value.is_complex(), name, "real", value.dtype, remedy)
            expect(value.ndim > 0, name, "at least 1-dimensional", value, "Pass a vector.")
            # If the argument also accepts other types, an integer tensor may hold indices.
            is_number = value.is_floating_point() or len(types) > 1
            return value if is_number else value.double()
    expected = " or ".join("None" if kind is NoneType else _name(kind) for kind in types)
    remedy = f"See the documentation of `{function.__name__}`."
    expect(any(_is_a(value, kind) for kind in types), name, f"a {expected}", value, remedy)
    return value


def _is_finite(value: object) -> bool:
    numbers = value if isinstance(value, (list, tuple)) else [value]
    return all(math.isfinite(number) for number in numbers if isinstance(number, float))


def _is_a(value: object, kind: Any) -> bool:
    if kind is Any or get_origin(kind) is Literal:  # words have a check of their own
        return True
    plain = get_origin(kind) or kind
    if isinstance(value, str) and plain is not str:  # a text is a sequence, too
        return False
    return isinstance(value, (int, float) if plain is float else plain)


def _name(kind: Any) -> str:
    return str(getattr(kind, "__name__", kind))


def named_calls(text: str) -> list[tuple[str, dict[str, Any]]]:
    """Parse names with optional keyword arguments, joined by ``+``, as used in configs in place of objects.

    Raises:
        SyntaxError: If the text cannot be read.
        ValueError: If it holds anything but names and literals.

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
