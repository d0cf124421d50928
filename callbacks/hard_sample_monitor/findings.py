"""What the scores say about corrupt samples, wrong labels and hard classes.

Among samples with class labels, a group stands out if a gap in the sorted scores is 1.5 times as wide as a smooth tail
would make it, after allowing for sampling noise. A class is hard if it has fewer than half of the samples, and its
median exceeds 90% of the other scores. Each hard class is judged apart, and other gaps count only above half of the
lowest such median, since samples that resemble a rare class form a group too.

Batch normalization spreads a NaN over its batch, so the monitor loads the failed samples, up to 1,024, and names those
whose data contain NaN or infinity.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from lightning.pytorch import Trainer

from lightning_sgd._capture.row_values import as_array
from lightning_sgd._run.finding import Finding, sentences
from lightning_sgd._run.protocols import skips_bad_steps
from lightning_sgd._run.run import Run
from lightning_sgd._tensors.batches import leaves
from lightning_sgd.callbacks._monitoring.origins import Samples, describe_classes, loading
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable
from lightning_sgd.functional.sampling.score_gap import group_stands_out, hard_classes

NUM_NAMED = 3
MIN_VISITS = 3
"""Before that, a score mostly tells how early in the run a sample came."""


def failed_samples(trainer: Trainer, table: SampleTable) -> tuple[list[int], bool]:
    """Return the samples whose loss was not finite, and whether their data show why, as batch norm spreads NaN."""
    suspects = table.suspects()
    corrupt = []
    loader: Any = trainer.train_dataloader
    run = Run.of(trainer)
    with run.reporting("Samples cannot be checked for NaN"), loading(trainer):
        corrupt = [k for k in suspects if run.has_time() and _has_nan(loader.dataset[k])]
    return corrupt or suspects, bool(corrupt)


def judge_scores(trainer: Trainer, table: SampleTable) -> list[Finding]:
    """Return the samples whose loss was not finite, and then what the ranking shows."""
    findings = [find_failures(trainer, table)] if table.failures else []
    if not _is_short(table):
        return findings + _judge_ranking(trainer, table)
    if findings:  # training for longer would not help
        return findings
    finding = Finding(
        severity="info",
        code="run_too_short",
        summary="the run is too short to tell wrong labels from samples not yet learned.",
        action=f"Train until each sample has been seen {MIN_VISITS} times.",
        details=_describe_losses(table),
        values={"min_visits": MIN_VISITS},
    )
    return [finding]


def find_failures_of_rank(trainer: Trainer, table: SampleTable) -> Finding:
    """Name the samples that have failed on this rank, unless the NaN may have come from another."""
    finding = find_failures(trainer, table)
    if trainer.world_size == 1:
        return finding
    rank = trainer.global_rank
    batch = finding.values["batch"]
    finding = replace(finding, values={**finding.values, "rank": rank})
    if finding.values["is_corrupt"] or table.last_sound >= batch:
        return replace(finding, summary=f"on rank {rank}, {finding.summary}")
    return replace(
        finding,
        code="diverged",
        summary=f"training diverged: no loss of rank {rank} is finite from batch {batch} on.",
        action="Check the data of the rank that failed first, or lower the learning rate.",
        details=sentences(f"On this rank, {finding.summary}", finding.details),
    )


def find_failures(trainer: Trainer, table: SampleTable) -> Finding:
    """Name the samples whose loss was not finite, of which there is at least one."""
    named, is_corrupt = failed_samples(trainer, table)
    samples = Samples.locate(trainer, named)
    noun = "index" if len(named) == 1 else "indices"
    more = f" and {len(named) - NUM_NAMED} more" if len(named) > NUM_NAMED else ""
    batch = table.failures[named[0]]
    if is_corrupt:
        action = "The data there contain NaN or infinity; fix or remove them."
    elif table.is_ruined:
        action = "Check the data there, or lower the learning rate."
    else:
        action = "Check the data there."
    if not skips_bad_steps(trainer):
        action += " `SkipBadSteps` trains past them."
    return Finding(
        severity="warning",
        code="non_finite_loss",
        summary=f"the loss is not finite at {noun} {samples.describe(NUM_NAMED)}{more}, first in batch {batch}.",
        action=action,
        details=samples.describe_in_subset(NUM_NAMED),
        values={**samples.values, "batch": batch, "is_corrupt": is_corrupt},
    )


def _judge_ranking(trainer: Trainer, table: SampleTable) -> list[Finding]:
    """Say which samples to inspect, and whether wrong labels or a whole class explain their losses."""
    samples = Samples.locate(trainer, table.ranking(NUM_NAMED).tolist())
    named = samples.describe(NUM_NAMED)
    details = _describe_losses(table)
    if in_subset := samples.describe_in_subset(NUM_NAMED):
        details += f" The highest are at {named}. {in_subset}"
    hardest = Finding(
        severity="info",
        code="hardest_samples",
        summary="no gap sets the hardest samples apart, which does not rule out wrong labels.",
        action=f"Inspect the hardest samples, first at indices {named}.",
        details=details,
        values=samples.values,
    )
    if table.labels.max() < 0:  # sound data have gaps too, and only classes can explain those
        return [replace(hardest, summary="wrong targets rank first, but so do hard ones.")]
    hard = hard_classes(table.scores, table.labels)
    if group_stands_out(table.scores, table.labels, hard):
        summary = "some labels may be wrong: a group of samples stands out."
        hardest = replace(hardest, severity="warning", code="wrong_labels", summary=summary)
    if not hard:
        return [hardest]
    hard_class = Finding(
        severity="info",
        code="hard_class",
        summary=f"{describe_classes(hard, table.labels)}.",
        action="Keep such a class.",
        details="High losses there do not prove wrong labels. Class weights help a model to learn a rare class.",
        values={"classes": hard},
    )
    return [hardest, hard_class]


def _describe_losses(table: SampleTable) -> str:
    scores = table.scores
    highest = scores[table.counts > 0].max()
    said = f"Mean losses are up to {highest:.3g} against {scores.nanmean():.3g} on average."
    if table.is_relative:
        said += " The ranking is by the loss relative to its running mean."
    return said


def _is_short(table: SampleTable) -> bool:
    return not table.counts.any() or bool(table.counts[table.counts > 0].median() < MIN_VISITS)


def _has_nan(sample: Any) -> bool:
    arrays = (as_array(leaf) for _, leaf in leaves(sample))
    return any(each is not None and not np.isfinite(each).all() for each in arrays)
