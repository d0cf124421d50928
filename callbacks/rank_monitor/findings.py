"""Say whether weight matrices have diverged or vanished, and whether the features rule out a collapse."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from lightning_sgd._run.finding import Finding, diverged, with_caveat, with_details
from lightning_sgd.callbacks._monitoring.layer_names import name_first
from lightning_sgd.callbacks.rank_monitor.collapse import COLLAPSED, PATIENCE, Features
from lightning_sgd.callbacks.rank_monitor.feature_hooks import DATA
from lightning_sgd.callbacks.rank_monitor.features import FeatureTracker
from lightning_sgd.callbacks.rank_monitor.history import (
    NORM,
    RankHistory,
    describe_largest_fall,
    describe_mean,
)

MIN_STEPS = min(PATIENCE)
"""Layers that are initialized to zero may stay there for so long, as under a warm-up."""
LOW_RANK = 2
"""Features below this rank may have collapsed in part, or be all that a regression needs."""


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
    if not (dead := list(compress(names, is_dead.tolist()))):
        return None
    step = history.times[-1]
    is_early = step < MIN_STEPS and not history.first_norms()[is_dead].any()
    verdict = "are still zero" if is_early else "have vanished"
    return Finding(
        severity="info" if is_early else "warning",
        code="dead_matrices",
        summary=f"weight matrices {verdict}: {name_first(dead)}.",
        action=None if is_early else "Check weight decay and learning rate.",
        values={"layers": dead, "step": step},
    )


def rule_out_collapse(tracker: FeatureTracker, end: int, module: nn.Module) -> Finding:
    """Say whether the latest features, which show no collapse, could have; training ended at ``end``."""
    step = max(tracker.times, default=end)
    if (earlier := tracker.first_collapse()) is not None:  # the monitor warned of it then
        summary = f"the features collapsed by step {earlier}, and have recovered at least in part."
        action = "Compare the loss with that of a run at a lower learning rate."
        return Finding(
            severity="info", code="collapse_inconclusive", summary=summary, action=action
        )
    hidden = [each for each in tracker.latest().values() if each.origin != DATA]
    varying = list(filter(_varies, hidden))
    if not varying:
        summary = "no verdict on a collapse, because no hidden features could be judged."
        return Finding(severity="info", code="collapse_inconclusive", summary=summary)
    verdict = f"no collapse found by step {step}" if step < end else "no collapse found"
    if limit := _limit_of_check(hidden, step, module):
        summary = f"{verdict}, but {limit}."
        return Finding(severity="info", code="collapse_inconclusive", summary=summary)
    layers = "1 layer" if len(varying) == 1 else f"{len(varying):,} layers"
    return Finding(
        severity="ok",
        code="no_collapse",
        summary=f"{verdict}: the input features of {layers} vary, and no weight matrix vanished.",
        details="The check finds only a total collapse.",
        values={"num_layers": len(varying), "step": step},
    )


def with_trend(finding: Finding, history: RankHistory, names: Sequence[str]) -> Finding:
    """Let the rank of the weights follow a verdict."""
    series = history.headline()
    finding = with_caveat(finding, f"The {describe_mean(series)}.")
    return with_details(finding, f"By matrix: {describe_largest_fall(series, names)}.")


def _has_finite_norm(history: RankHistory, table: Tensor) -> Tensor:
    return table[history.keys.index(NORM)].isfinite()


def _varies(features: Features) -> bool:
    return features.feature_variation >= COLLAPSED and features.dead_fraction < 1


def _limit_of_check(hidden: Sequence[Features], step: int, module: nn.Module) -> str:
    """Return why features, of which some vary, do not rule out a collapse; empty if they do."""
    if step < MIN_STEPS:
        return f"it takes {MIN_STEPS} steps to rule one out"
    last = max(hidden, key=lambda each: each.order)
    if not _varies(last):
        return "the input of the last layer was not seen to vary"
    if (rank := min(each.feature_rank for each in filter(_varies, hidden))) < LOW_RANK:
        return f"some features have a rank of only {rank:.1f}; compare with a healthy run"
    if _has_dropout(module):
        return "dropout can hide one"
    if last.rows_per_sample <= 1:
        return ""
    return "variation within a sample, as between tokens or pixels, can hide one"


def _has_dropout(module: nn.Module) -> bool:
    for layer in module.modules():
        # Attention and recurrent layers keep their probability as a number.
        probability = layer.p if isinstance(layer, _DropoutNd) else vars(layer).get("dropout")
        if layer.training and isinstance(probability, float) and probability > 0:
            return True
    return False
