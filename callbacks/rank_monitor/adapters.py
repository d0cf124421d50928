"""Describe how much of their rank r LoRA adapters use."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from lightning_sgd._run.finding import Finding, diverged, with_advice, with_caveat, with_details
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


def judge_adapters(adapters: Sequence[AdapterRank], *, is_early: bool = False) -> Finding:
    """Return how much of r the adapters use. If it ``is_early`` in a run, they may still be zero.

    Example:
        >>> finding = judge_adapters([AdapterRank("q", 1.0, 8), AdapterRank("v", 3.0, 8)])
        >>> print(finding.summary, finding.details, finding.action)
        LoRA adapters use 25% of their rank. Effective rank of B·A / r: q 1.0/8, v 3.0/8. A smaller r may be enough.
    """
    if broken := [each.name for each in adapters if math.isnan(each.used)]:
        found = f"{len(broken)} of {len(adapters)} LoRA updates are not finite, such as {broken[0]}"
        return diverged(f"training diverged: {found}.", action="Try a lower learning rate.")
    _, names = shorten_names([each.name for each in adapters])
    entries = [
        (each.utilization, f"{name} {each.used:.1f}/{each.available}")
        for name, each in zip(names, adapters, strict=True)
    ]
    listed = ", ".join(text for _, text in entries)
    if len(entries) > MAX_LISTED:
        listed = f"from {min(entries)[1]} to {max(entries)[1]}"
    mean = fmean(each.utilization for each in adapters)
    used = f"LoRA adapters use {mean:.0%} of their rank."
    details = f"Effective rank of B·A / r: {listed}."
    if zero := [each.name for each in adapters if each.used == 0]:
        return Finding(
            severity="info" if is_early else "warning",
            code="untrained_adapters",
            summary=f"LoRA adapters were not trained: {len(zero)} of {len(adapters)} are still zero.",
            action="Check that they are in the optimizer and receive gradients.",
            details=f"{used} {details}",
            values={"layers": zero, "utilization": mean},
        )
    finding = Finding(
        severity="info",
        code="adapter_rank",
        summary=used,
        details=details,
        values={"utilization": mean},
    )
    if mean < LOW:
        return with_advice(finding, "A smaller r may be enough.")
    finding = with_caveat(finding, "This is no evidence that a larger r helps.")
    return with_details(finding, "Random updates also score high.")
