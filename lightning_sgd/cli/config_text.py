"""The YAML of a config: what its shorthands mean, and how large it may be."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import jsonargparse
import yaml

from lightning_sgd._inputs.yaml import expanded_size

MAX_VALUES = 100_000
"""Maximum number of values in a document after alias expansion."""
MAX_DEPTH = 64
"""Maximum nesting of lists and mappings after alias expansion. The parsers recurse at every level."""
TOO_DEEP = f"is nested more than {MAX_DEPTH} levels deep"

_DURATION = re.compile(r"\d+(:\d\d?)+(\.\d*)?")
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # that of jsonargparse
_load_yaml = jsonargparse.get_loader("yaml")


@contextmanager
def loading_with(load: Callable[[str], Any]) -> Iterator[None]:
    """Let jsonargparse pass all YAML to a function: config files, the files that they include, and inline values."""
    before = jsonargparse.get_loader("yaml")
    jsonargparse.set_loader("yaml", load, (yaml.YAMLError,))
    try:
        yield
    finally:
        jsonargparse.set_loader("yaml", before, (yaml.YAMLError,))


def load_config(text: str, load: Callable[[str], Any] = _load_yaml) -> Any:
    """Load YAML as jsonargparse does, but keep a duration as it is written, and accept an empty ``init_args``.

    Example:
        >>> load_config("{timeout: 1:00:00, lr: 1e-3, init_args: }")
        {'timeout': '1:00:00', 'lr': 0.001, 'init_args': {}}
    """
    tree = load(_quote_durations(text))
    _fill_init_args(tree, set())
    return tree


def _quote_durations(text: str) -> str:
    """YAML reads ``1:00:00`` in base 60. An argument that is a number still converts the string in that way."""
    if not _DURATION.search(text):
        return text
    parts = []
    position = 0
    with suppress(yaml.YAMLError):  # left to the loader
        for token in yaml.scan(text, yaml.SafeLoader):
            is_plain = isinstance(token, yaml.ScalarToken) and token.plain
            if is_plain and _DURATION.fullmatch(token.value):
                parts += [text[position : token.start_mark.index], f"'{token.value}'"]
                position = token.end_mark.index
    return "".join(parts) + text[position:]


def _fill_init_args(tree: object, visited: set[int]) -> None:
    if not isinstance(tree, (dict, list)) or id(tree) in visited:
        return
    visited.add(id(tree))  # aliases share their lists and mappings
    if isinstance(tree, dict) and tree.get("init_args", {}) is None:
        tree["init_args"] = {}
    for value in tree.values() if isinstance(tree, dict) else tree:
        _fill_init_args(value, visited)


def about_size(text: str) -> str | None:
    """Say which limit a YAML document exceeds, if any. Syntax errors are left to the loader.

    Example:
        >>> about_size("a: &a [*a]")
        'has more than 100000 values after expanding its aliases (*)'
    """
    with suppress(yaml.YAMLError, ValueError):
        if line := _first_line_too_deep(text):
            return f"{TOO_DEEP} in line {line}: check its brackets and indentation"
        root = yaml.compose(text, _LOADER)
        if root and expanded_size(root, _num_values, {}) > MAX_VALUES:
            return f"has more than {MAX_VALUES} values after expanding its aliases (*)"
    return None


def _num_values(node: yaml.Node) -> int:
    # jsonargparse reads a quoted string as YAML too, if it expects a number there.
    is_long_string = (
        isinstance(node, yaml.ScalarNode) and node.style and len(node.value) > MAX_DEPTH
    )
    if is_long_string and about_size(node.value):
        return MAX_VALUES
    return 1


def _first_line_too_deep(text: str) -> int | None:
    """Measure the nesting on the event stream, which needs no recursion."""
    heights: dict[str | None, int] = {}
    anchors: list[str | None] = []
    deepest = [0]  # the greatest depth reached in the document and in each open collection
    for event in yaml.parse(text, _LOADER):
        if isinstance(event, yaml.CollectionStartEvent):
            anchors.append(event.anchor)
            deepest.append(len(anchors))
        elif isinstance(event, yaml.AliasEvent):
            deepest[-1] = max(deepest[-1], len(anchors) + heights.get(event.anchor, 0))
        elif isinstance(event, yaml.CollectionEndEvent):
            depth = deepest.pop()
            anchor = anchors.pop()
            heights[anchor] = depth - len(anchors)
            deepest[-1] = max(deepest[-1], depth)
        if deepest[-1] > MAX_DEPTH:
            return int(event.start_mark.line) + 1
    return None
