"""A linear warm-up followed by a cosine decay."""

from __future__ import annotations

import math


def warmup_cosine_factor(
    step: int, warmup_steps: int, total_steps: int, final_fraction: float
) -> float:
    """Return the fraction of the peak learning rate for the update that follows ``step`` earlier ones.

    Example:
        >>> [warmup_cosine_factor(step, 3, 5, 0.0) for step in range(7)]
        [0.25, 0.5, 0.75, 1.0, 0.5, 0.0, 0.0]
    """
    if step >= total_steps:
        return final_fraction
    if step < warmup_steps:
        return (step + 1) / (warmup_steps + 1)
    progress = (step - warmup_steps) / (total_steps - warmup_steps)
    cosine = (1 + math.cos(math.pi * progress)) / 2
    return final_fraction + (1 - final_fraction) * cosine
