"""Only `lightning_sgd/_lightning/` uses private names of Lightning or patches other objects."""

import ast
import dis
import re
import sys
from functools import cache
from importlib import import_module
from inspect import isfunction, unwrap
from pathlib import Path

import lightning
import pytest

ROOT = Path(__file__).resolve().parents[2]

INHERITED = {"_configure_launcher", "_launcher", "_setup_model", "_start_method", "_timeout"}
"""Protected members of DDPStrategy that our strategies use on `self`; each has a contract test."""

HOMONYMS = {
    "_ddp_params_and_buffers_to_ignore",
    "_error",
    "_iterator",
    "_metadata",
    "_modules",
    "_step",
    "_timeout",
    "_version",
}
"""Names that Lightning defines too, but that we use on objects of torch or as metric names."""

NO_PATCHES = {
    "lightning_sgd/_migration/moved_classes.py": "adds the paths of stored pickles to our own modules",
    "lightning_sgd/_inputs/errors.py": "marks exceptions with an attribute of our own",
    "callbacks/_monitoring/extra_batches.py:_replaced": "swaps parameters",
    "callbacks/_monitoring/_guard.py:guard_hooks": "decorates the hooks of our own monitors",
    "callbacks/weight_rescaling/normalized_layers.py": "marks tensors with an attribute of our own",
}
"""Files and functions that set attributes by name without patching, with the reason."""

RELEVANT = ast.Attribute, ast.Call, ast.Constant, ast.Import, ast.ImportFrom, ast.Subscript


def is_private(name):
    return name.startswith("_") and not name.endswith("__") and name != "_"


@cache
def private_names():
    """Return the private names that Lightning defines: methods, attributes, functions, classes and constants."""
    definition = re.compile(r"(?:def|class) (_\w+)|(?:self\.|^ *)(_\w+)(?=:| =)", re.MULTILINE)
    texts = (path.read_text("utf-8") for path in Path(lightning.__file__).parent.rglob("*.py"))
    names = {a or b for text in texts for a, b in definition.findall(text)}
    return set(filter(is_private, names))


def is_self(node):
    return getattr(getattr(node, "func", node), "id", None) in {"self", "super"}


def is_call(node, *names):
    return (
        isinstance(node, ast.Call) and getattr(node.func, "id", None) in names and bool(node.args)
    )


def is_foreign_namespace(node):
    if is_call(node, "vars"):
        return not is_self(node.args[0])
    return isinstance(node, ast.Attribute) and node.attr == "__dict__" and not is_self(node.value)


def is_patch(node):
    if isinstance(node, ast.Subscript):
        return not isinstance(node.ctx, ast.Load) and is_foreign_namespace(node.value)
    if isinstance(node, ast.Attribute):
        return node.attr in {"pop", "setdefault", "update"} and is_foreign_namespace(node.value)
    return is_call(node, "setattr", "delattr") and not is_self(node.args[0])


def names_used(node):
    """Yield the names that a node reads from, or writes to, an object other than `self`."""
    if isinstance(node, ast.Attribute) and not is_self(node.value):
        yield node.attr
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value


def private_imports(node):
    if isinstance(node, ast.ImportFrom):
        paths = [f"{node.module}.{alias.name}".split(".") for alias in node.names]
    else:
        paths = (
            [alias.name.split(".") for alias in node.names] if isinstance(node, ast.Import) else []
        )
    return [part for path in paths if path[0] == "lightning" for part in path if is_private(part)]


def violations(source, path=""):
    """Return line and description of each private name and each patch by hand."""
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))
    functions = (node for node in nodes if isinstance(node, ast.FunctionDef))
    exempt = (
        [tree] if path in NO_PATCHES else [f for f in functions if f"{path}:{f.name}" in NO_PATCHES]
    )
    may_set = {node for top in exempt for node in ast.walk(top)}
    forbidden = private_names() - HOMONYMS
    keys = {
        key for node in nodes if isinstance(node, ast.Dict) for key in node.keys
    }  # of our own state
    found = []
    for node in nodes:
        if node in keys or not isinstance(node, RELEVANT):
            continue
        names = [*private_imports(node), *(name for name in names_used(node) if name in forbidden)]
        found += [(node.lineno, name) for name in names]
        if node not in may_set and is_patch(node):
            found.append((node.lineno, "a patch"))
    # mypy rejects an assignment to a method, unless it is silenced.
    lines = enumerate(source.splitlines(), 1)
    return found + [(number, "a patch") for number, line in lines if "method-assign" in line]


@cache
def sources():
    # `rglob` does not follow the links in `lightning_sgd/`.
    paths = (
        path
        for top in ("lightning_sgd", "callbacks", "strategies")
        for path in (ROOT / top).rglob("*.py")
    )
    texts = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in paths}
    return {path: text for path, text in texts.items() if "/_lightning/" not in path}


def test_no_private_name_or_patch_outside_the_package():
    found = [
        f"{path}:{line}: {what}"
        for path, text in sources().items()
        for line, what in violations(text, path)
    ]
    assert not found, "Use or add an accessor in lightning_sgd/_lightning/:\n" + "\n".join(found)


def inherited_names(cls):
    """Return the protected members of Lightning's base classes that a class uses or overrides."""
    bases = [base for base in cls.__mro__ if base.__module__.startswith("lightning.")]
    theirs = {name for base in bases for name in members(base, "STORE_ATTR")}
    return theirs & members(cls, "_ATTR", "_METHOD")


@cache
def members(cls, *operations):
    """Return the protected members of a class, and the names on which its methods perform these operations."""
    functions = [getattr(value, "fget", value) for value in vars(cls).values()]
    steps = [step for f in functions if isfunction(f) for step in dis.get_instructions(unwrap(f))]
    names = {step.argval for step in steps if step.opname.endswith(operations)}
    return set(filter(is_private, {*vars(cls), *names})) - {"_abc_impl"}


def test_subclasses_use_only_the_listed_protected_members():
    import_module("lightning_sgd.cli.training")
    ours = [
        value
        for name, module in list(sys.modules.items())
        if name.startswith("lightning_sgd.") and "._lightning" not in name
        for value in vars(module).values()
        if isinstance(value, type) and value.__module__ == name
    ]
    unlisted = {(cls.__name__, name) for cls in ours for name in inherited_names(cls) - INHERITED}
    assert not unlisted, "Use an accessor, or add a contract test and list the member in INHERITED."


@pytest.mark.parametrize(
    "line",
    [
        "trainer.fit_loop._data_source",
        "loop._combined_loader = None",
        "getattr(strategy, '_layer_sync', None)",
        "from lightning.pytorch.loops.fit_loop import _FitLoop as FitLoop",
        "loop.__dict__['on_run_end'] = end",
        "vars(module)['log'] = print",
        "vars(module).update(log=print)",
        "setattr(loop, name, print)",
        "loop.run = print  # type: ignore[method-assign]",
    ],
)
def test_the_check_can_fail(line):
    assert violations(line)
