"""How often rounds combine a module's buffers."""

import math
from collections.abc import Mapping
from itertools import accumulate

STATISTICS = "running_mean", "running_var"
"""How the names of normalization statistics end. They are in every round, in float64."""
SMALL_BYTES = 4096
"""If all other buffers together are no larger, they share the message of the statistics."""


def buffer_periods(sizes: Mapping[str, float], limit: float) -> dict[str, int]:
    """Return the rounds from one exchange of each layer to the next, for at most ``limit`` bytes per round on average.

    Example:
        >>> buffer_periods({"average": 160_000, "center": 2000}, limit=10_000)
        {'center': 1, 'average': 20}
    """
    limit = max(limit, SMALL_BYTES)
    names = sorted(sizes, key=sizes.__getitem__)
    totals = list(accumulate((sizes[name] for name in names), initial=0.0))
    small = max(total for total in totals if total <= limit / 2)
    period = math.ceil((totals[-1] - small) / (limit - small))
    return {name: 1 if x <= small else period for name, x in zip(names, totals[1:], strict=True)}
