"""Find what a misspelled name may mean. It does not import NumPy, so that the command starts quickly."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

CUTOFF = 0.6
"""The similarity, between 0 and 1, from which a word counts as close."""


def closest(word: object, known: Iterable[str], limit: int, cutoff: float = CUTOFF) -> list[str]:
    """Return up to ``limit`` known words that are close, ignoring case, the closest first.

    Example:
        >>> closest("mas", ["SGD", "MaSS"], 3), closest("Adam", ["SGD", "MaSS"], 3)
        (['MaSS'], [])
    """
    by_folded = {each.casefold(): each for each in known}
    near = difflib.get_close_matches(str(word).casefold(), by_folded, limit, cutoff)
    return [by_folded[each] for each in near]


def nearest(word: object, known: Iterable[str], cutoff: float = CUTOFF) -> str | None:
    """Return the closest word, or ``None`` if none is close."""
    return next(iter(closest(word, known, 1, cutoff)), None)


def suggestion(word: object, known: Iterable[str], cutoff: float = CUTOFF) -> str:
    """Ask whether the closest word was meant; empty if none is close."""
    near = nearest(word, known, cutoff)
    return f"Did you mean {near!r}?" if near else ""
