"""Shorten layer names for figures and messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import takewhile

SHORT = 24
"""Names up to this length are shown in full."""
MAX_LENGTH = 56


def shorten_names(names: Sequence[str]) -> tuple[str, list[str]]:
    """Return a pattern with the prefix and suffix that long names share, and what ``*`` stands for in each name.

    Example:
        >>> shorten_names([f"base_model.model.h.{index}.attn.lora_BA.weight" for index in (0, 1)])
        ('base_model.model.*.attn.lora_BA.weight', ['h.0', 'h.1'])
    """
    if len(names) < 2 or max(map(len, names)) <= SHORT:
        return "*", [elide(name) for name in names]
    paths = [name.split(".") for name in names]
    start = _num_shared(path[:-1] for path in paths)
    num_last = _num_shared(path[:start:-1] for path in paths)
    first = paths[0]
    if start and first[start].isdigit():  # an index needs the name of its list
        start -= 1
    pattern = ".".join([*first[:start], "*", *first[len(first) - num_last :]])
    return pattern, [elide(".".join(path[start : len(path) - num_last])) for path in paths]


def elide(text: str, length: int = MAX_LENGTH) -> str:
    """Replace the middle of a text that exceeds ``length`` by an ellipsis."""
    half = (length - 1) // 2
    return text if len(text) <= length else f"{text[:half]}…{text[-half:]}"


def name_first(names: Sequence[str]) -> str:
    """Name the first layer, and count the others.

    Example:
        >>> name_first(["net.0", "net.2", "net.4"]), name_first(["net.0"])
        ('net.0 and 2 more', 'net.0')
    """
    more = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
    return elide(names[0], 40) + more


def _num_shared(paths: Iterable[Sequence[str]]) -> int:
    columns = zip(*paths, strict=False)
    return len(list(takewhile(lambda column: len(set(column)) == 1, columns)))
