"""A name with an underscore is private to its module, or to its class and the subclasses."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[1]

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


def defined_in(nodes):
    for node in nodes:
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif is_own(node) and isinstance(node.ctx, ast.Store):
            yield node.attr


def is_own(node):
    owner = node.value if isinstance(node, ast.Attribute) else None
    return getattr(getattr(owner, "func", owner), "id", None) in {"self", "cls", "super"}


def crossings(sources):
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


def test_no_module_uses_a_private_name_of_another():
    tops = "lightning_sgd", "callbacks", "strategies"
    paths = (path for top in tops for path in (ROOT / top).rglob("*.py"))
    assert not list(crossings({path: path.read_text("utf-8") for path in paths}))


def test_imports_and_attributes_are_found():
    sources = {
        "_a.py": "class A:\n def _read(self): self._written = self._inherited = 1",
        "b.py": "from lightning_sgd import _a, _imported\na._written = a._read(self._inherited)",
    }
    assert [name for _, name in crossings(sources)] == ["_imported", "_read", "_written"]
