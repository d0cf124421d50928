"""One-line usage errors with spelling suggestions."""

from __future__ import annotations

from collections.abc import Iterable

from lightning_sgd._inputs.spelling import nearest


class UsageError(Exception):
    """An error in the command line or config, shown to the user as a single line."""


def local(path: str) -> str:
    """Return a path, unless it is a URL, which ``Path`` would take for a folder named after the scheme."""
    if "://" in path:
        raise UsageError(f"'{path}' is a URL: give a local path")
    return path


def did_you_mean(word: str, candidates: Iterable[str], otherwise: str) -> str:
    """Return a spelling suggestion for an unknown ``word``.

    Example:
        >>> did_you_mean("fitt", ["fit", "test"], "see `lightning-sgd --help`")
        "did you mean 'fit'?"
    """
    guess = nearest(word, candidates)
    return f"did you mean '{guess}'?" if guess else otherwise
