"""Agreement on what each rank said, although some ranks say different things to different others.

In the first round every rank tells its value to all. In each further round every rank repeats to all what it heard in
the last one. ``heard[(i, j, k)]`` is what rank k says that rank j says that rank i said. After f rounds of repeating,
majorities from the longest paths to the shortest give the same values on all honest ranks, and for an honest rank the
value that it sent, if more than two thirds of all ranks are honest: the oral messages of Leslie Lamport, Robert Shostak
and Marshall Pease, The Byzantine Generals Problem, 1982.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import permutations
from typing import TypeAlias

ABSENT = b""
"""What counts as heard from a rank that said nothing."""

Path: TypeAlias = tuple[int, ...]


def paths(num_ranks: int, length: int) -> list[Path]:
    """List the ways through ``length`` different ranks, in the order in which values are repeated.

    Example:
        >>> paths(3, 2)
        [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)]
    """
    return list(permutations(range(num_ranks), length))


def count_paths(num_ranks: int, num_rounds: int) -> int:
    """Count the values that each rank holds after ``num_rounds`` rounds of repeating [f], about n^(f + 1).

    Example:
        >>> count_paths(4, 1), count_paths(64, 2)
        (16, 254080)
    """
    return sum(math.perm(num_ranks, length) for length in range(1, num_rounds + 2))


def agreed_value(heard: Mapping[Path, bytes], path: Path, num_ranks: int, num_rounds: int) -> bytes:
    """Return the value of the last rank in a path, the same on all honest ranks for paths of one rank.

    Args:
        heard: Value by path, for all paths of up to ``num_rounds + 1`` ranks.
        path: Begins with the rank whose value it is.
        num_ranks: Number of ranks [n].
        num_rounds: Number of times that values were repeated: of ranks that may lie [f], fewer than n/3.

    Returns:
        The value, or :data:`ABSENT` without a majority.

    Example:
        Rank 3 told "a" to ranks 0 and 1, and "b" to rank 2.

        >>> heard = {(3,): b"a", (3, 0): b"a", (3, 1): b"a", (3, 2): b"b"}
        >>> agreed_value(heard, (3,), num_ranks=4, num_rounds=1)
        b'a'
    """
    if len(path) > num_rounds:
        return heard[path]
    others = [rank for rank in range(num_ranks) if rank not in path]
    votes = [agreed_value(heard, (*path, rank), num_ranks, num_rounds) for rank in others]
    # A strict majority does not depend on the order of votes.
    usual = max(votes, key=votes.count)
    return usual if 2 * votes.count(usual) > len(votes) else ABSENT
