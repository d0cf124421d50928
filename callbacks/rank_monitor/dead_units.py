"""Decide whether all input units of a layer are dead, and not just zero in some batches."""

from __future__ import annotations

from collections.abc import Mapping
from math import isnan, nan

from lightning_sgd.callbacks.rank_monitor.summaries import MARGIN, Features, Origin
from lightning_sgd.callbacks.rank_monitor.verdict import FINAL_PATIENCE, PATIENCE

MIN_BATCHES = 8
"""Successive batches in which a side branch must be zero, since guidance may drop the condition of a whole batch."""
FINAL_MIN_BATCHES = 2
"""The same at the end of a run."""


class DeadUnitJudge:
    """Count the successive batches in which the input of each layer was zero."""

    def __init__(self, num_zero_batches: Mapping[str, int] | None = None) -> None:
        self.num_zero_batches = dict(num_zero_batches or {})

    def add(self, name: str, *, is_zero: bool) -> None:
        """Count a batch of a layer."""
        if is_zero:
            self.num_zero_batches[name] = self.num_zero_batches.get(name, 0) + 1
        else:
            self.num_zero_batches.pop(name, None)

    def judge(
        self,
        name: str,
        features: Features,
        step: int,
        *,
        limit: float,
        is_final: bool,
        reaches_last_layers: bool,
    ) -> Features:
        """Update the verdict in a new measurement; ``limit`` is the variation of collapsed features."""
        if isnan(features.dead_fraction) or features.origin == Origin.DATA:
            return features
        if features.dead_fraction < 1:
            return features._replace(since=nan, is_dead=0.0)
        if features.is_known_dead:
            return features

        min_batches = FINAL_MIN_BATCHES if is_final else MIN_BATCHES
        persists = reaches_last_layers or self.num_zero_batches.get(name, 0) >= min_batches
        has_varied = features.first_variation >= MARGIN * limit
        patience = FINAL_PATIENCE if is_final else PATIENCE
        is_stuck = features.origin == Origin.LEARNED and step >= patience
        is_certain = persists and (has_varied or is_stuck)
        return features._replace(since=step if is_certain else nan, is_dead=1.0)
