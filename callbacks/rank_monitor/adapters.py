"""Describe how much of their rank r LoRA adapters use."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from lightning_sgd._run._message import detail
from lightning_sgd.callbacks._monitoring.layer_names import shorten_names

MAX_LISTED = 8
"""Of more adapters, only the lowest and the highest are named."""
LOW = 0.5
"""Heuristic utilization below which a smaller r is suggested."""


class AdapterRank(NamedTuple):
    """The effective rank of an adapter's update, and its r."""

    name: str
    used: float
    available: int

    @property
    def utilization(self) -> float:
        """The effective rank as a fraction of r."""
        return self.used / self.available


def describe_adapters(adapters: Sequence[AdapterRank]) -> tuple[str, str]:
    """Return the finding, and a sentence of advice.

    Example:
        >>> print(*describe_adapters([AdapterRank("q", 1.0, 8), AdapterRank("v", 3.0, 8)]), sep=".")
        LoRA adapters use 25% of their rank (effective rank of B·A / r: q 1.0/8, v 3.0/8). A smaller r may be enough.
    """
    if broken := [each.name for each in adapters if math.isnan(each.used)]:
        finding = (
            f"{len(broken)} of {len(adapters)} LoRA updates are not finite, such as {broken[0]}"
        )
        return finding, " Try a lower learning rate."
    _, names = shorten_names([each.name for each in adapters])
    entries = [
        (each.utilization, f"{name} {each.used:.1f}/{each.available}")
        for name, each in zip(names, adapters, strict=True)
    ]
    listed = ", ".join(text for _, text in entries)
    if len(entries) > MAX_LISTED:
        listed = f"from {min(entries)[1]} to {max(entries)[1]}"
    mean = fmean(each.utilization for each in adapters)
    finding = f"LoRA adapters use {mean:.0%} of their rank" + detail(
        f" (effective rank of B·A / r: {listed})"
    )
    if num_zero := sum(each.used == 0 for each in adapters):
        advice = " Check that they are in the optimizer and receive gradients."
        return finding + f"; {num_zero} of {len(adapters)} are still zero", advice
    if mean < LOW:
        return finding, " A smaller r may be enough."
    return finding, " This is no evidence that a larger r helps: random updates also score high."
