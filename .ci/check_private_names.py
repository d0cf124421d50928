"""Fail on the use of an underscored name outside its module or class, and of an underscored file outside its folder."""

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


def private_files(sources: dict[str, str]) -> Iterator[tuple[str, Path]]:
    """Yield each file with the underscored files that it imports from outside their folder and its subfolders."""
    paths = [Path(path.removeprefix("lightning_sgd/")) for path in sources]
    private = {
        ".".join(["lightning_sgd", *x.with_suffix("").parts]): x for x in paths if x.name[0] == "_"
    }
    for (name, text), path in zip(sources.items(), paths, strict=True):
        if "_migration" in path.parts:  # it completes the stored objects of every folder
            continue
        imports = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.ImportFrom)]
        modules = {node.module for node in imports}
        modules |= {f"{node.module}.{alias.name}" for node in imports for alias in node.names}
        for module in sorted(modules & private.keys()):
            if not path.is_relative_to(private[module].parent):
                yield name, private[module]


if __name__ == "__main__":
    files = (file for folder in FOLDERS for file in sorted((ROOT / folder).rglob("*.py")))
    texts = {file.relative_to(ROOT).as_posix(): file.read_text("utf-8") for file in files}
    errors = [f"{path}: error: `{x}` is private to another file" for path, x in crossings(texts)]
    errors += [f"{path}: error: {x} is private to its folder" for path, x in private_files(texts)]
    if errors:
        sys.exit("\n".join(errors))
