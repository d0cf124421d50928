"""Record what a release offers to programs, and check that the installed package still offers it.

``tests/released.txt`` has one entry per line, with paths relative to ``lightning_sgd``::

    functional.mass                  a module
    functional.mass:name(a, b=_)     a name in it, with its signature if it is a function or class
    :MaSS.step(self, closure=_)      a member of a class
    :RankMonitor logs rank/num_dead  a metric key

Running this file adds the entries of the importable ``lightning_sgd`` and never removes one.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
from functools import cache, reduce
from importlib import import_module
from pathlib import Path
from typing import TypeVar

import lightning_sgd
from lightning_sgd.catalogue import plugins

FILE = Path(__file__).parents[1] / "released.txt"
ROOT = "lightning_sgd"


def entries():
    """Yield the public surface of the package: what it declares, and what a release has made public."""
    found = pkgutil.walk_packages(lightning_sgd.__path__, f"{ROOT}.")
    for path in (ROOT, *(each.name for each in found if "._" not in each.name)):
        yield from entries_of(import_module(path))
    for plugin in plugins():
        yield from (f":{plugin.name} logs {key}" for key in plugin.metric_keys)


def entries_of(module):
    """Yield the entries of one module. Recorded names are included, since they may have gained arguments."""
    short, exported = module.__name__[len(ROOT) + 1 :], getattr(module, "__all__", ())
    if short and exported:
        yield short
    for name in {*exported, *(x for x in vars(module) if f"{short}:{x}" in recorded())}:
        value = getattr(module, name)
        if short and name in lightning_sgd.__all__ and value is getattr(lightning_sgd, name):
            yield f"{short}:{name}"  # described once, at the top level
        elif not isinstance(value, TypeVar):
            yield f"{short}:{name}{signature(value)}"
            for member in public_members(value, f"{short}:{name}"):
                yield f"{short}:{name}.{member}{signature(getattr(value, member))}"


@cache
def recorded():
    """Return the entries without their signatures."""
    return {line.partition("(")[0] for line in FILE.read_text(encoding="utf-8").splitlines()}


def public_members(cls, entry):
    """Return the members of a class that are recorded, or that its docstring names in a role or under Attributes."""
    text = inspect.cleandoc(cls.__doc__ or "")
    declared = set(re.findall(r":(?:meth|attr):`(\w+)`", text))
    for section in re.findall(r"^Attributes:\n((?: .*\n?)+)", text, re.M):
        declared |= set(re.findall(r"^    (\w+):", section, re.M))
    ours = [base for base in getattr(cls, "__mro__", ()) if base.__module__.startswith(ROOT)]
    names = {name for base in ours for name in vars(base) if name[0] != "_"}
    return {name for name in names if name in declared or f"{entry}.{name}" in recorded()}


def signature(value):
    """Return the named parameters of one of our functions or classes, or an empty string."""
    # `isroutine` alone accepts a `cached_property`.
    is_callable = callable(value) and (inspect.isroutine(value) or inspect.isclass(value))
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
