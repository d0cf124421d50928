"""The rest of an interrupted epoch, for any batch size and number of ranks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import cycle, islice


def rest_per_rank(num_left: int, num_ranks: int, *, drop_last: bool) -> int:
    """Return how many of the remaining samples each rank gets; without ``drop_last``, a few are repeated.

    Example:
        >>> rest_per_rank(7, 3, drop_last=False), rest_per_rank(7, 3, drop_last=True)
        (3, 2)
    """
    return num_left // num_ranks if drop_last else math.ceil(num_left / num_ranks)


def deal_rest(
    order: Sequence[int], num_done: int, num_ranks: int, rank: int, *, drop_last: bool
) -> list[int]:
    """Return a rank's part of the samples after the first ``num_done``, dealt as ``DistributedSampler`` deals all.

    Example:
        >>> [deal_rest([4, 0, 3, 1, 2], 2, 2, rank, drop_last=False) for rank in (0, 1)]
        [[3, 2], [1, 4]]
    """
    count = rest_per_rank(max(len(order) - num_done, 0), num_ranks, drop_last=drop_last)
    padding = islice(cycle(order), num_ranks)
    return [*order[num_done:], *padding][rank::num_ranks][:count]
