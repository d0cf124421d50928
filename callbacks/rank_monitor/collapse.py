"""Summarize the features that enter a layer, and decide whether they have certainly collapsed or died."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf, isnan, nan
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd._run.finding import Finding
from lightning_sgd.callbacks._monitoring.layer_names import elide
from lightning_sgd.callbacks.rank_monitor.feature_hooks import DATA, LEARNED, Inputs
from lightning_sgd.functional.spectra.features import choose_rows, rank_and_variation

MIN_ROWS = 32
"""Fewer rows do not show whether a unit is dead."""
COLLAPSED, COLLAPSED_IN_BFLOAT16, ROUNDING = 1e-6, 1e-5, 1e-12
"""The variation below which features have collapsed, and that of copies of one row."""
MARGIN = 100
"""The factor by which a variation must exceed a limit or an earlier value to count as healthy."""
MAX_RANGE = 0.1
"""Of a unit over all rows, relative to the largest feature. A sample alone may be all padding or background."""
PATIENCE = 200, 20
"""Steps after which features count that have never varied: during a run, and at its end."""
EXTREMES = {
    "feature_rank": (min, "lowest rank {:.1f}"),
    "feature_variation": (min, "lowest variation {:.2g}"),
    "dead_fraction": (max, "up to {:.0%} inactive units"),
}


class Features(NamedTuple):
    """One measurement of a layer's input; NaN stands for unknown."""

    feature_rank: float = nan
    feature_variation: float = nan
    dead_fraction: float = nan
    max_rank: float = nan
    origin: float = DATA
    order: float = nan  # in the forward pass
    first_variation: float = nan
    since: float = nan  # the step of the first measurement that found a collapse which still lasts
    is_dead: float = 0.0
    rows_per_sample: float = nan  # more than 1 for tokens or pixels


@dataclass(slots=True)
class Summary:
    """A layer's input in successive batches. Rank and variation are those of one batch, since the weights change."""

    live: Tensor | bool = False
    origin: int = DATA
    order: float = nan
    limit: float = COLLAPSED
    num_rows: int = 0
    relative_range: float = 0.0  # infinite if a feature is not finite
    rank: float = nan
    variation: float = nan
    max_rank: float = nan
    rows_per_sample: float = nan

    def add(self, inputs: Inputs, order: int, max_rows: int, has_bfloat16: bool) -> None:
        """Add a batch. Rounding to bfloat16 in any layer makes collapsed features differ."""
        self.limit = COLLAPSED_IN_BFLOAT16 if has_bfloat16 else COLLAPSED
        low, high = torch.cat(inputs.extremes).double().aminmax(dim=0)
        peak = torch.maximum(-low, high)
        self.live, self.origin = (peak != 0) | self.live, max(self.origin, inputs.origin)
        size = float((high - low).max() / peak.max().clamp_min(1e-300))
        self.relative_range = inf if isnan(size) else max(self.relative_range, size)
        self.num_rows, self.order = self.num_rows + inputs.num_rows, order
        if inputs.rows and len(rows := torch.cat(inputs.rows)) > 1:
            rows = rows[choose_rows(len(rows), max_rows)]
            (self.rank, self.variation), self.max_rank = rank_and_variation(rows), min(rows.shape)

    def judge(self, before: Features, step: int, is_final: bool) -> Features:
        """Return the measurement that follows ``before``."""
        is_known = self.num_rows >= MIN_ROWS and self.relative_range < inf
        dead = 1 - float(torch.as_tensor(self.live).double().mean()) if is_known else nan
        first = self.variation if isnan(before.first_variation) else before.first_variation
        limit = self.limit * (MARGIN if before.since >= 0 else 1)
        is_flat = self.variation < limit and self.relative_range < MAX_RANGE
        # Layers that are initialized near zero need time. Copies of one row, such as learned queries or a time step
        # that a batch shares, are constant by design.
        is_stuck = is_flat and ROUNDING < self.variation < MARGIN * first
        is_stuck |= dead == 1 and self.origin == LEARNED
        has_fallen = first >= MARGIN * self.limit and (is_flat or dead == 1)
        is_certain = has_fallen or (is_stuck and step >= PATIENCE[is_final])
        since, is_dead = before.since, before.is_dead
        if is_known and self.origin != DATA:
            since, is_dead = (step if isnan(since) else since) if is_certain else nan, dead == 1
        found = self.rank, self.variation, dead, self.max_rank, self.origin, self.order
        return Features(*found, first, since, is_dead, self.rows_per_sample)


def find_collapse(latest: Mapping[str, Features]) -> Finding | None:
    """Return the first layer whose input has collapsed or died, with remedies, if there is one."""
    if not (found := [(x.since, x.order, name) for name, x in latest.items() if x.since >= 0]):
        return None
    step, _, name = min(found)
    if latest[name].is_dead:
        code = "dead_units"
        verdict = "all units are dead"
        evidence = "are zero"
        remedy = "Lower the learning rate, reinitialize the layer before it, or add normalization or a LeakyReLU."
    else:
        code = "feature_collapse"
        verdict = "the features collapsed"
        evidence = "hardly differ between samples"
        remedy = "Lower or warm up the learning rate, or use pre-norm; a self-supervised loss may need a stop-gradient."
    return Finding(
        severity="warning",
        code=code,
        summary=f"{verdict} by step {step:.0f}, first at the input of {elide(name, 40)}.",
        action=remedy,
        details=f"The inputs of {name} {evidence} (layers affected: {len(found)}).",
        values={"layer": name, "step": int(step), "num_layers": len(found)},
    )


def describe_extremes(latest: Mapping[str, Features], step: int, end: int) -> str:
    """Return a sentence with the extreme values at ``step``, which judges none of them; training ended at ``end``."""
    layers = {name: x for name, x in latest.items() if x.origin > DATA} or latest
    parts = []
    for key, (extreme, text) in EXTREMES.items():
        known = [(value, name) for name, x in layers.items() if (value := getattr(x, key)) >= 0]
        if known:
            value, name = extreme(known)
            limit = f" of {layers[name].max_rank:.0f}" if key == "feature_rank" else ""
            parts.append(f"{text.format(value)}{limit} ({name})")
    when = f" at step {step}" if step < end else ""
    return f"Features{when}: {', '.join(parts)}." if parts else ""
