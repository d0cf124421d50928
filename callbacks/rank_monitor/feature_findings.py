"""Say whether the features have collapsed or died, or why the run does not rule that out."""

from __future__ import annotations

from collections.abc import Mapping

from lightning_sgd._run.finding import Finding
from lightning_sgd.callbacks._monitoring.layer_names import elide
from lightning_sgd.callbacks.rank_monitor.features import FeatureTracker
from lightning_sgd.callbacks.rank_monitor.summaries import COLLAPSED, Features, Origin
from lightning_sgd.callbacks.rank_monitor.verdict import (
    FINAL_PATIENCE,
    Check,
    Mode,
    Outcome,
    OutputRank,
    Verdict,
)

LOW_RANK = 2
"""Features below this rank may have collapsed in part, or be all that a regression needs."""
EXTREMES = {
    "feature_rank": (min, "lowest rank {:.1f}"),
    "feature_variation": (min, "lowest variation {:.2g}"),
    "dead_fraction": (max, "up to {:.0%} inactive units"),
}
"""The measures that are logged, with the extreme value that a message gives of each."""
NO_VERDICT = {
    Outcome.NO_FEATURES: "no hidden features could be judged",
    Outcome.EQUAL_INPUTS: "the inputs of all samples were equal",
}
DOUBTS = {
    Outcome.COLLAPSED: "{place} hardly differs between samples, which may yet change",
    Outcome.PARTLY_CONSTANT: "{place} hardly differs between samples",
    Outcome.EARLY_STATISTICS: "samples hardly differ in validation, perhaps because running statistics still lag",
    Outcome.UNSEEN_END: "{place}, which comes later, was not seen",
    Outcome.NOISY: "dropout or other noise can hide one",
    Outcome.AMBIGUOUS: "the samples could not be told from tokens or pixels, whose variation can hide one",
}


def find_feature_problems(tracker: FeatureTracker, end: int | None) -> list[Finding]:
    """Return the warnings of dead units and of a collapse; ``end`` is the last step, once training has ended."""
    dead_units = []
    collapses = []
    dead = {name: x for name, x in tracker.latest().items() if x.is_known_dead}
    if dead:
        name = min(dead, key=lambda name: (dead[name].since, dead[name].order))
        dead_units.append(_dead_units(name, int(dead[name].since), len(dead)))
    if (mode := tracker.verdict.collapsed_mode(end)) is not None:
        check = tracker.verdict.checks[mode]
        since = tracker.verdict.streaks[mode].since
        if check.is_zero:  # which also covers a narrow head, whose features are not logged
            dead_units.append(_dead_units(check.layer, since, max(len(dead), 1)))
        else:
            collapses.append(_collapse(check, since, mode))
    return sorted(dead_units, key=lambda finding: finding.values["step"])[:1] + collapses


def rule_out_collapse(tracker: FeatureTracker, end: int) -> list[Finding]:
    """Say whether the outputs have a low rank, and whether a total collapse could have been missed."""
    verdict = _rule_out_total_collapse(tracker, end)
    lowest = _lowest_rank(tracker.verdict)
    if lowest is None or end < FINAL_PATIENCE or tracker.observer.failure is not None:
        return [verdict]
    low_rank = _dimensional_collapse(lowest)
    return [low_rank] if verdict.severity == "ok" else [low_rank, verdict]


def _rule_out_total_collapse(tracker: FeatureTracker, end: int) -> Finding:
    """Say whether the batches, which show no certain collapse, could have; training ended at ``end``."""
    if tracker.observer.failure is not None:
        return _inconclusive("no verdict on a collapse, because measuring the features failed.")
    mode, check = _best_check(tracker.verdict)
    earlier = tracker.first_collapse()
    if earlier is not None and check.outcome is not Outcome.COLLAPSED:
        return _inconclusive(
            f"the features collapsed by step {earlier}, and have recovered at least in part.",
            action="Compare the loss with that of a run at a lower learning rate.",
        )
    if check.outcome in NO_VERDICT:
        return _inconclusive(f"no verdict on a collapse, because {NO_VERDICT[check.outcome]}.")

    step = check.step
    if mode is Mode.TRAINING:  # the batch belongs to the measurement that follows it
        step = min((time for time in tracker.times if time >= step), default=step)
    verdict = f"no collapse found by step {step}" if step < end else "no collapse found"
    values = {"step": step, "variation": check.variation}
    if doubt := _doubt(check, step, tracker.latest()):
        is_noise_of_training = check.outcome is Outcome.NOISY and mode is Mode.TRAINING
        return _inconclusive(
            f"{verdict}, but {doubt}.",
            action="For a verdict, run a validation loop." if is_noise_of_training else None,
            details=_describe_variation(check, mode),
            **values,
        )
    return Finding(
        severity="ok",
        code="no_collapse",
        summary=f"{verdict}: the outputs differ between samples, and no weight matrix vanished.",
        details=_describe_variation(check, mode),
        values={"num_layers": check.num_layers, **values},
    )


def describe_extremes(latest: Mapping[str, Features], step: int, end: int) -> str:
    """Return a sentence with the extreme values at ``step``, which judges none of them; training ended at ``end``."""
    layers = {name: x for name, x in latest.items() if x.origin != Origin.DATA} or latest
    parts = []
    for key, (extreme, text) in EXTREMES.items():
        values = [(getattr(x, key), name) for name, x in layers.items()]
        known = [(value, name) for value, name in values if value >= 0]
        if known:
            value, name = extreme(known)
            limit = f" of {layers[name].max_rank:.0f}" if key == "feature_rank" else ""
            parts.append(f"{text.format(value)}{limit} ({name})")
    if not parts:
        return ""
    when = f" at step {step}" if step < end else ""
    return f"Features{when}: {', '.join(parts)}."


def _dead_units(layer: str, step: int, num_layers: int) -> Finding:
    return Finding(
        severity="warning",
        code="dead_units",
        summary=f"all units are dead by step {step}, first at the input of {elide(layer, 40)}.",
        action="Lower the learning rate, reinitialize the layer before it, or add normalization or a LeakyReLU.",
        details=f"The inputs of {layer} are zero (layers affected: {num_layers}).",
        values={"layer": layer, "step": step, "num_layers": num_layers},
    )


def _collapse(check: Check, since: int, mode: Mode) -> Finding:
    if check.is_output:
        action = (
            "Scale the inputs or lower the learning rate, so that no final activation saturates."
        )
    else:
        action = "Lower or warm up the learning rate, or use pre-norm; a self-supervised loss may need a stop-gradient."
    return Finding(
        severity="warning",
        code="feature_collapse",
        summary=f"the features collapsed by step {since}, first at {_place(check)}.",
        action=action,
        details=(
            f"From {check.layer} on, all samples have nearly the same features "
            f"(layers affected: {check.num_layers}). {_describe_variation(check, mode)}"
        ),
        values={
            "layer": check.layer,
            "step": since,
            "num_layers": check.num_layers,
            "variation": check.variation,
        },
    )


def _lowest_rank(verdict: Verdict) -> OutputRank | None:
    """Return the lowest of the low ranks."""
    ranks = list(verdict.ranks.get(Mode.TRAINING, ()))
    if verdict.needs_validation_ranks:
        ranks += verdict.ranks.get(Mode.VALIDATION, ())
    return min((each for each in ranks if each.is_low), key=lambda each: each.rank, default=None)


def _dimensional_collapse(output: OutputRank) -> Finding:
    used = f"{output.rank:.1f} of {output.width:,} dimensions"
    if output.is_one_cluster:
        used += ", and favors one unit for all samples"
    # No warning: the embeddings of three classes, or a regression's curves, rightly look the same.
    return Finding(
        severity="info",
        code="dimensional_collapse",
        summary=f"the output of {elide(output.module, 40)} uses {used}.",
        action="If these are embeddings, add negatives, a decorrelation term or centering, or lower the weight decay.",
        details=(
            f"This is the effective rank of {output.num_rows} rows. "
            "It is rightly low if the targets span few dimensions, as in a regression or with few classes."
        ),
        values={"layer": output.module, "rank": output.rank, "width": output.width},
    )


def _place(check: Check) -> str:
    return f"the {'output' if check.is_output else 'input'} of {elide(check.layer, 40)}"


def _inconclusive(
    summary: str, *, action: str | None = None, details: str = "", **values: object
) -> Finding:
    return Finding(
        severity="info",
        code="collapse_inconclusive",
        summary=summary,
        action=action,
        details=details,
        values=values,
    )


def _best_check(verdict: Verdict) -> tuple[Mode, Check]:
    """Return the latest batch that could have shown a collapse; of two at one step, that of validation."""

    def preference(mode: Mode) -> tuple[bool, bool, int, bool]:
        check = verdict.checks[mode]
        has_features = check.outcome not in NO_VERDICT
        is_clear = has_features and check.outcome not in (Outcome.NOISY, Outcome.AMBIGUOUS)
        return is_clear, has_features, check.step, mode is Mode.VALIDATION

    if not verdict.checks:
        return Mode.TRAINING, Check(Outcome.NO_FEATURES, step=0)
    mode = max(verdict.checks, key=preference)
    return mode, verdict.checks[mode]


def _doubt(check: Check, step: int, latest: Mapping[str, Features]) -> str:
    """Return why a batch does not rule out a collapse; empty if it does."""
    if step < FINAL_PATIENCE:
        return f"it takes {FINAL_PATIENCE} steps to rule one out"
    if check.outcome in DOUBTS:
        return DOUBTS[check.outcome].format(place=_place(check))
    ranks = [
        features.feature_rank
        for features in latest.values()
        if features.origin != Origin.DATA and features.feature_variation >= COLLAPSED
    ]
    if ranks and min(ranks) < LOW_RANK:
        return f"some features have a rank of only {min(ranks):.1f}; compare with a healthy run"
    return ""


def _describe_variation(check: Check, mode: Mode) -> str:
    bound = "" if check.knows_samples else "at most "
    return f"In a {mode.value} batch, the last layers' variation between samples is {bound}{check.variation:.2g}."
