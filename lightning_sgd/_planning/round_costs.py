"""What the rounds of Local SGD cost besides time on the network: loss, and time to encode.

Tests compare these tables with the studies and ``strategy_kernels.md`` in ``docs/results``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple


class Setting(NamedTuple):
    """Rounds between replicas; all other arguments have their defaults."""

    num_replicas: int
    period: int
    compression: str | None
    overlaps: bool = False


LOSS_GAPS: Mapping[Setting, float] = {
    Setting(4, 4, "int2"): 0.015,
    Setting(4, 4, "int1"): 0.009,
    Setting(4, 8, "int2"): 0.027,
    Setting(4, 8, "int1"): 0.040,
    Setting(16, 2, "int1"): 0.007,
    Setting(4, 4, "int2", overlaps=True): 0.014,
    Setting(4, 8, "int1", overlaps=True): 0.053,
}
"""Relative excess over DDP's test loss at equal steps, of a small transformer: only the first has three seeds."""
LOSS_RANGES: Mapping[str | None, tuple[float, float]] = {
    None: (-0.034, 0.021),
    "int2": (-0.031, 0.018),
    "int1": (-0.031, 0.029),
}
"""The lowest and the highest such excess over all models, for blocking rounds of 4 replicas at period 4."""
MIN_REPLICAS, MAX_REPLICAS = 4, 16
"""The range of the studies. Fewer replicas are taken to lose as much as four."""
MAX_PRODUCT = 32
"""Of period and replicas. The studies go no further."""
STEPS_EXPONENT = 9.4
"""That model's steps grow with this power of the inverse loss: twice as many lower DDP's from 1.382 to 1.284."""

KERNELS: Mapping[str | None, tuple[float, float]] = {
    None: (240, 9.2),
    "int4": (1048, 38.4),
    "int2": (1308, 46.4),
    "int1": (1228, 42.4),
}
"""Launches and model sizes moved per round of a billion parameters, with a quarter of a matching of the second moments.

Other formats are charged like ``int4``.
"""

# Seconds per exchange of even the smallest model, from `benchmarks/round_overhead.py`; assumed for GPUs too.
PLAIN_OVERHEAD = 3e-3
COMPRESSED_OVERHEAD = 5e-3

DEVICES: Mapping[str, tuple[float, float]] = {"gpu": (8e-6, 1.5e12), "cpu": (0.0, 11e9)}
"""Seconds per launch and bytes per second: assumed for a GPU, and from an int2 round on one thread for a CPU."""


def advised_periods(num_replicas: int) -> tuple[int, int]:
    """Return the period to start with, and the longest one that the study supports.

    Example:
        >>> [advised_periods(n) for n in (2, 4, 8, 16, 64)]
        [(4, 8), (4, 8), (2, 4), (2, 2), (1, 1)]
    """
    longest = max(1, MAX_PRODUCT // max(num_replicas, MIN_REPLICAS))
    return min(longest, max(2, longest // 2)), longest


def nearest_measured(setting: Setting) -> Setting:
    """Return the key of ``LOSS_GAPS`` that is nearest: by the product, then by format, overlap and replicas.

    Neither overlap nor ``int1`` is credited with a lower loss, which may be the luck of a seed.

    Example:
        >>> nearest_measured(Setting(8, 2, "int4"))
        Setting(num_replicas=4, period=4, compression='int2', overlaps=False)
    """
    blocking = setting._replace(overlaps=False)
    variants = setting, blocking, blocking._replace(compression="int2")
    return max(map(_nearest, variants), key=LOSS_GAPS.__getitem__)


def _nearest(setting: Setting) -> Setting:
    num_replicas = max(setting.num_replicas, MIN_REPLICAS)

    def distance(other: Setting) -> tuple[float, ...]:
        return (
            abs(math.log(other.num_replicas * other.period / (num_replicas * setting.period))),
            (other.compression == "int1") != (setting.compression == "int1"),
            other.overlaps != setting.overlaps,
            abs(other.num_replicas - num_replicas),
        )

    return min(LOSS_GAPS, key=distance)


def loss_range(compression: str | None) -> str:
    """Describe ``LOSS_RANGES`` for a format."""
    return "{:+.1%} to {:+.1%}".format(*LOSS_RANGES[compression])


def encoding_seconds(num_parameters: float, compression: str | None, device: str) -> float:
    """Return the time for which one exchange occupies the device: packing, quantizing, averaging and unpacking.

    Example:
        >>> round(encoding_seconds(1e9, "int2", "gpu"), 4)  # 5 ms, 10 ms of launches, and 186 GB
        0.1392
    """
    launches, sizes = KERNELS.get(compression, KERNELS["int4"])
    per_launch, rate = DEVICES[device]
    overhead = PLAIN_OVERHEAD if compression is None else COMPRESSED_OVERHEAD
    return overhead + num_parameters * (launches / 1e9 * per_launch + sizes * 4 / rate)
