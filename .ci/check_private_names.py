"""Fail on the use of an underscored name outside its module, or outside its class and the subclasses."""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
FOLDERS = "lightning_sgd", "callbacks", "strategies"

HOMONYMS = {
    "_fused_sgd_",
    "_get_iterator",
    "_indices",
    "_parameters",
    "_target",
    "_values",
    "_version",
}
"""Names that we define too, but read on objects of torch or the standard library."""


def defined_in(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the functions, classes, variables and attributes that a file defines."""
    for node in nodes:
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif is_own(node) and isinstance(node.ctx, ast.Store):
            yield node.attr


def is_own(node: ast.AST) -> bool:
    """Return whether a node is an attribute of ``self``, ``cls`` or ``super()``."""
    owner = node.value if isinstance(node, ast.Attribute) else None
    return getattr(getattr(owner, "func", owner), "id", None) in {"self", "cls", "super"}


def crossings(sources: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each file with the private names that it imports from another, or reads on another's objects."""
    files = {path: list(ast.walk(ast.parse(text))) for path, text in sources.items()}
    ours = {name for nodes in files.values() for name in defined_in(nodes)} - HOMONYMS
    modules = {Path(path).stem for path in files}
    for path, nodes in files.items():
        inherited = {node.attr for node in nodes if is_own(node)}
        used = {node.attr for node in nodes if isinstance(node, ast.Attribute)} & ours
        used -= {*inherited, *defined_in(nodes)}
        for node in nodes:
            if isinstance(node, ast.ImportFrom) and node.module.startswith("lightning_sgd"):
                used |= {alias.name for alias in node.names} - modules
        yield from ((path, x) for x in sorted(used) if x[0] == "_" and not x.endswith("__"))


if __name__ == "__main__":
    files = (file for folder in FOLDERS for file in sorted((ROOT / folder).rglob("*.py")))
    found = crossings({str(file.relative_to(ROOT)): file.read_text("utf-8") for file in files})
    errors = [f"{path}: error: `{name}` is private to another file" for path, name in found]
    if errors:
        sys.exit("\n".join(errors))
