"""Record what a release offers to programs, and check that the installed package still offers it.

``tests/released.txt`` has one entry per line, with paths relative to ``lightning_sgd``::

    functional.mass                  a module
    functional.mass:name(a, b=_)     a name in it, with its signature if it is a function or class
    :MaSS.step(self, closure=_)      a member of a class
    :RankMonitor logs rank/num_dead  a metric key

Running this file adds the entries of the importable ``lightning_sgd`` and never removes one.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
from functools import cache, reduce
from importlib import import_module
from pathlib import Path
from typing import TypeVar

import lightning_sgd
from lightning_sgd.catalogue import plugins

FILE = Path(__file__).parents[1] / "released.txt"
ROOT = "lightning_sgd"


def entries():
    """Yield the public surface of the package, as the README defines it."""
    found = pkgutil.walk_packages(lightning_sgd.__path__, f"{ROOT}.")
    for path in (ROOT, *(each.name for each in found if "._" not in each.name)):
        module, short = import_module(path), path[len(ROOT) + 1 :]
        if short:
            yield short
        for name in public_names(module):
            value = getattr(module, name)
            if short and name in lightning_sgd.__all__ and value is getattr(lightning_sgd, name):
                yield f"{short}:{name}"  # described once, at the top level
            elif not isinstance(value, TypeVar):
                yield f"{short}:{name}{signature(value)}"
                yield from (f"{short}:{name}.{member}" for member in members(value))
    for plugin in plugins():
        yield from (f":{plugin.name} logs {key}" for key in plugin.metric_keys)


def public_names(module):
    """Return what a module exports, the top-level names that it defines and, in ``functional``, all that it defines."""
    defined = set()
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            defined.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in getattr(node, "targets", None) or [node.target]:
                defined |= {each.id for each in ast.walk(target) if isinstance(each, ast.Name)}
    if not module.__name__.startswith(f"{ROOT}.functional"):
        defined &= {*lightning_sgd.__all__, *getattr(lightning_sgd, "ESTIMATORS", ())}
    return {name for name in defined if name[0] != "_"} | set(getattr(module, "__all__", ()))


def members(cls):
    """Yield the public members that a class has from this package, inherited ones included."""
    ours = [base for base in getattr(cls, "__mro__", ()) if base.__module__.startswith(ROOT)]
    for name in {name for base in ours for name in vars(base) if name[0] != "_"}:
        yield f"{name}{signature(getattr(cls, name))}"


def signature(value):
    """Return the named parameters of one of our functions or classes, or an empty string."""
    is_callable = inspect.isroutine(value) or inspect.isclass(value)
    if not is_callable or not getattr(value, "__module__", "").startswith(ROOT):
        return ""
    try:
        parameters = inspect.signature(value).parameters.values()
    except ValueError:  # exceptions inherit a constructor written in C
        return ""
    words = []
    for each in parameters:
        if each.kind is each.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            words.append(each.name if each.default is each.empty else f"{each.name}=_")
    return f"({', '.join(words)})"


def problem(entry):
    """Return why an entry no longer holds, or ``None``."""
    entry, _, key = entry.partition(" logs ")
    entry, is_callable, parameters = entry.partition("(")
    path, _, name = entry.partition(":")
    try:
        module = import_module(f"{ROOT}.{path}".rstrip("."))
        value = reduce(getattr, filter(None, name.split(".")), module)
        if is_callable:
            check_calls(value, parameters.removesuffix(")"))
    except (ImportError, AttributeError, TypeError) as error:
        return str(error)
    return "is not declared" if key and key not in value.metric_keys else None


@cache
def check_calls(function, parameters):
    """Raise ``TypeError`` unless every call that fitted the released parameters still binds as it did."""
    now = inspect.signature(function)
    words = parameters.split(", ") if parameters else []
    names = [word.removesuffix("=_") for word in words]
    positional = names[: names.index("*")] if "*" in names else names
    for name, released in now.bind_partial(*positional).arguments.items():
        if isinstance(released, str) and released != name:  # `*args` collects a tuple
            raise TypeError(f"{name!r} has taken the position of {released!r}")
    now.bind(**{name: None for name in names if name != "*"})
    now.bind(**{word: None for word in words if word.isidentifier()})


if __name__ == "__main__":
    lines = {*FILE.read_text().splitlines(), *entries()}
    FILE.write_text("".join(f"{line}\n" for line in sorted(lines)))
