"""The names that tell several instances of a plug-in apart, in a run and in its report."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Instance(NamedTuple):
    """One plug-in of a run.

    Attributes:
        name: In messages and in ``findings.json``.
        suffix: Of its files and metrics: empty for the first instance, and ``_2`` for the second.
        metric_keys: Those that a user's class has logged. The report knows those of our classes.
    """

    name: str
    suffix: str = ""
    metric_keys: Sequence[str] = ()


def numbered_key(key: str, suffix: str) -> str:
    """Return the key of a metric or figure for the instance with this suffix.

    Example:
        >>> numbered_key("rank/stable_rank", "_2"), numbered_key("rank/stable_rank", "")
        ('rank_2/stable_rank', 'rank/stable_rank')
    """
    prefix, slash, rest = key.partition("/")
    return f"{prefix}{suffix}{slash}{rest}"
