"""The sentences of the closing message."""

from __future__ import annotations

from typing import Any

import numpy as np
from lightning.pytorch import Trainer

from lightning_sgd._capture.row_values import as_array
from lightning_sgd._run._message import detail
from lightning_sgd._run.log import reporting
from lightning_sgd._tensors.batches import leaves
from lightning_sgd.callbacks._monitoring.origins import describe_classes, describe_indices, loading
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable
from lightning_sgd.functional.sampling._score_gap import group_stands_out, hard_classes

NUM_NAMED = 3
MIN_VISITS = 3
"""Before that, a score mostly tells how early in the run a sample came."""


def failed_samples(trainer: Trainer, table: SampleTable) -> tuple[list[int], bool]:
    """Return the samples whose loss was not finite, and whether their data show why, as batch norm spreads NaN."""
    suspects, corrupt = table.suspects(), []
    loader: Any = trainer.train_dataloader
    with reporting(trainer, "Samples cannot be checked for NaN"), loading(trainer):
        corrupt = [index for index in suspects if _has_nan(loader.dataset[index])]
    return corrupt or suspects, bool(corrupt)


def describe_failures(trainer: Trainer, table: SampleTable) -> str:
    """Name the samples whose loss was not finite."""
    named, is_corrupt = failed_samples(trainer, table)
    where = ("indices " if named[1:] else "index ") + describe_indices(trainer, named[:NUM_NAMED])
    more = f" and {len(named) - NUM_NAMED} more" * (len(named) > NUM_NAMED)
    said = (
        "the loss is not finite at " + where + f"{more}, first in batch {table.failures[named[0]]}."
    )
    if is_corrupt:
        said += " The data there contain NaN or infinity; fix or remove them."
    else:
        said += " Check the data there" + ", or lower the learning rate" * table.is_ruined + "."
    return said + (
        "" if _is_short(table) else detail(f" Besides, {describe_ranking(trainer, table)}")
    )


def describe_ranking(trainer: Trainer, table: SampleTable) -> str:
    """Say which samples to inspect, and whether wrong labels or a whole class explain their losses."""
    scores, hardest = table.scores, table.ranking(NUM_NAMED).tolist()
    losses = f"mean losses up to {scores[hardest[0]]:.3g} against {scores.nanmean():.3g} on average"
    if _is_short(table):
        said = "the run is too short to tell wrong labels from samples not yet learned"
        return (
            said
            + detail(f" ({losses})")
            + f". Train until each sample has been seen {MIN_VISITS} times."
        )
    said = (
        "inspect the hardest samples, first at indices " + describe_indices(trainer, hardest) + "."
    )
    hard = hard_classes(scores, table.labels)
    classes = describe_classes(hard, table.labels) if hard else ""
    if group_stands_out(scores, table.labels, hard):
        unlabeled = ", or a rare class" * bool(table.labels.max() < 0)
        said += (
            " A group stands out" + detail(f", with {losses}") + f", as wrong labels do{unlabeled}."
        )
        return said + (f" {classes.capitalize()}." if hard else "")
    doubt = detail(f" No gap sets them apart ({losses}), which does not rule out wrong labels.")
    if not hard:
        return said + doubt
    said = (
        f"{classes}, so high losses there do not prove wrong labels. Keep such a class, and " + said
    )
    return said + doubt + detail(" Class weights help a model to learn a rare class.")


def _is_short(table: SampleTable) -> bool:
    return not table.counts.any() or bool(table.counts[table.counts > 0].median() < MIN_VISITS)


def _has_nan(sample: Any) -> bool:
    arrays = (as_array(leaf) for _, leaf in leaves(sample))
    return any(each is not None and not np.isfinite(each).all() for each in arrays)
