"""One-line usage errors with spelling suggestions."""

from __future__ import annotations

import difflib
from collections.abc import Iterable


class UsageError(Exception):
    """An error in the command line or config, shown to the user as a single line."""


def local(path: str) -> str:
    """Return a path, unless it is a URL, which ``Path`` would take for a folder named after the scheme."""
    if "://" in path:
        raise UsageError(f"'{path}' is a URL: give a local path")
    return path


def nearest(word: str, candidates: Iterable[str]) -> str | None:
    """Return the closest candidate to ``word``, ignoring case, or ``None`` if there is no close match.

    Example:
        >>> nearest("mas", ["SGD", "MaSS"])
        'MaSS'
        >>> nearest("Adam", ["SGD", "MaSS"]) is None
        True
    """
    by_folded = {candidate.casefold(): candidate for candidate in candidates}
    close = difflib.get_close_matches(word.casefold(), by_folded, n=1, cutoff=0.6)
    return by_folded[close[0]] if close else None


def did_you_mean(word: str, candidates: Iterable[str], otherwise: str) -> str:
    """Return a spelling suggestion for an unknown ``word``.

    Example:
        >>> did_you_mean("fitt", ["fit", "test"], "see `lightning-sgd --help`")
        "did you mean 'fit'?"
    """
    guess = nearest(word, candidates)
    return f"did you mean '{guess}'?" if guess else otherwise
