"""Say whether weight matrices have diverged or vanished."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

from torch import Tensor

from lightning_sgd._run.finding import Finding, diverged, with_caveat, with_details
from lightning_sgd.callbacks._monitoring.layer_names import name_first
from lightning_sgd.callbacks.rank_monitor.history import (
    NORM,
    RankHistory,
    describe_largest_fall,
    describe_mean,
)
from lightning_sgd.callbacks.rank_monitor.verdict import FINAL_PATIENCE

MIN_STEPS = FINAL_PATIENCE
"""Layers that are initialized to zero may stay there for so long, as under a warm-up."""


def find_diverged_matrices(history: RankHistory, names: Sequence[str]) -> Finding | None:
    """Return the matrices whose norm is not finite, if there are any, and when that was first seen."""
    is_broken = ~_has_finite_norm(history, history.tables[-1])
    if not (broken := list(compress(names, is_broken.tolist()))):
        return None
    step = min(
        time
        for time, table in zip(history.times, history.tables, strict=True)
        if not _has_finite_norm(history, table)[is_broken].all()
    )
    summary = (
        f"training diverged by step {step}: weight norms are not finite in {name_first(broken)}."
    )
    return diverged(summary, step=step, layers=broken)


def find_dead_matrices(history: RankHistory, names: Sequence[str]) -> Finding | None:
    """Return the matrices that have vanished, if there are any."""
    table = history.tables[-1]
    is_dead = ~history.alive(table) & _has_finite_norm(history, table)
    dead = list(compress(names, is_dead.tolist()))
    if not dead:
        return None
    step = history.times[-1]
    values = {"layers": dead, "step": step}
    began_at_zero = not history.first_norms()[is_dead].any()
    if step < MIN_STEPS and began_at_zero:
        summary = f"weight matrices are still zero: {name_first(dead)}."
        return Finding(severity="info", code="dead_matrices", summary=summary, values=values)
    return Finding(
        severity="warning",
        code="dead_matrices",
        summary=f"weight matrices have vanished: {name_first(dead)}.",
        action="Check weight decay and learning rate.",
        values=values,
    )


def with_trend(finding: Finding, history: RankHistory, names: Sequence[str]) -> Finding:
    """Let the rank of the weights follow a verdict."""
    series = history.headline()
    finding = with_caveat(finding, f"The {describe_mean(series)}.")
    return with_details(finding, f"By matrix: {describe_largest_fall(series, names)}.")


def _has_finite_norm(history: RankHistory, table: Tensor) -> Tensor:
    return table[history.keys.index(NORM)].isfinite()
