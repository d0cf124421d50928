"""After ``fit``, all ranks hold the same ``state_dict``, and it is the model that the last validation saw."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from support.final_model import CHANGES, DTYPES, ENDINGS, Job
from support.replica_training import on_ranks
from support.settings import SETTINGS
from support.waiting import HANG_TIMEOUT

import lightning_sgd
from lightning_sgd import HogwildStrategy, LocalSGDStrategy, TailAveraging
from lightning_sgd.catalogue import plugins

pytestmark = [
    pytest.mark.ranks,
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.filterwarnings("error:The buffer"),
]

LOCAL = partial(LocalSGDStrategy, period=3)


def subject(strategy, keep=None, order=1):
    """With ``TailAveraging`` before or after the other callback, unless ``keep`` is ``None``."""

    def make(other):
        ours = [] if keep is None else [TailAveraging(5, keep_average=keep, num_batches=2)]
        return strategy(timeout=HANG_TIMEOUT) if strategy else "auto", [*ours, other][::order]

    return make, 2 if strategy else 1


SUBJECTS = {
    **{
        each.name: subject(partial(getattr(lightning_sgd, each.name), **SETTINGS[each.name]))
        for each in plugins("strategy")
    },
    "LocalSGDStrategy, DiLoCo": subject(partial(LOCAL, outer_optimizer="nesterov")),
    "HogwildStrategy, shared state": subject(partial(HogwildStrategy, share_optimizer_state=True)),
    "TailAveraging first": subject(None, True),
    "TailAveraging last": subject(None, True, -1),
    "TailAveraging not kept": subject(None, False),
    "TailAveraging, DDP": subject(DDPStrategy, True),
    "TailAveraging, LocalSGDStrategy": subject(LOCAL, True, -1),
}

REJECTED = {
    ("TailAveraging", "StochasticWeightAveraging"): "limited to one kind of weight averaging",
    ("TailAveraging", "WeightAveraging"): "limited to one kind of weight averaging",
    ("shared state", "BackboneFinetuning"): "False when parameters are added",
}

LEFT_OUT = {
    (
        "",
        "StochasticWeightAveraging",
        "tuner_after",
    ): "Lightning rejects the callback's extra epoch",
    ("DDP", "BackboneFinetuning"): "DDP itself does not average the layers that are unfrozen",
    ("DDP", "late initialization"): "DDP itself trains different models",
}

NOT_VALIDATED = {
    ("", "WeightAveraging", "restart"): "Lightning calls no `on_train_end`, under DDP as well",
    ("Elastic", "", "early_stopping"): "it validated the last round, and then averages later steps",
    ("not kept", "merged", ""): "the hook exports the last weights",
    ("not kept", "removed", ""): "the hook exports the last weights",
}
"""By parts of the names of subject, change and ending, why the ranks only have to agree."""


def matches(parts, names):
    return all(part in name for part, name in zip(parts, names, strict=False))


def check(folder, rank, names, ending):
    """Return this rank's ``state_dict`` as bytes, and whether it behaves as in the last validation."""
    make, num_ranks = SUBJECTS[names[0]]
    # DDP itself cannot broadcast all of them.
    dtypes = [torch.float32, torch.int64, torch.bool] if "DDP" in names[0] else DTYPES
    job = Job(folder, rank, num_ranks, make, CHANGES[names[1]], dtypes)
    ending(job)
    state = {
        k: x.reshape(-1).view(torch.uint8).tolist() for k, x in job.module.state_dict().items()
    }
    if any(matches(parts, names) for parts in NOT_VALIDATED):
        return state, True
    averages = [x for x in job.trainer.callbacks if not getattr(x, "keep_average", True)]
    with averages[0].in_place(job.module) if averages else nullcontext():
        pairs = zip(job.module.behavior(), job.validated, strict=True)
    return state, all(torch.allclose(*pair, rtol=1e-12, atol=1e-12) for pair in pairs)


@pytest.mark.matrix
@pytest.mark.parametrize("shift", range(len(ENDINGS)))
@pytest.mark.parametrize("name", SUBJECTS)
def test_the_model_after_fit_is_the_validated_one(tmp_path, name, shift):
    """Each case has every change and every ending; all shifts together have every pair of them."""
    endings = 3 * ENDINGS
    cases = {(name, x, end.__name__): end for x, end in zip(CHANGES, endings[shift:], strict=False)}
    cases = {
        x: end for x, end in cases.items() if not any(matches(y, x) for y in LEFT_OUT | REJECTED)
    }

    def work(rank):
        return {
            names: check(tmp_path / str(index), rank, names, ending)
            for index, (names, ending) in enumerate(cases.items())
        }

    ranks = on_ranks(tmp_path, SUBJECTS[name][1], work)
    assert [x for x in cases if ranks[0][x][0] != ranks[-1][x][0]] == [], "the ranks differ"
    assert [x for x in cases if not all(each[x][1] for each in ranks)] == [], "not validated"


@pytest.mark.parametrize(
    ("name", "change", "error"),
    [
        (name, change, error)
        for (part, change), error in REJECTED.items()
        for name in SUBJECTS
        if part in name
    ],
)
def test_what_is_rejected_is_rejected_before_the_first_step(tmp_path, name, change, error):
    make, num_ranks = SUBJECTS[name]

    def work(rank):
        job = Job(tmp_path, rank, num_ranks, make, CHANGES[change])
        with pytest.raises(ValueError, match=error):
            job.start().fit()
        return job.trainer.global_step

    assert on_ranks(tmp_path, num_ranks, work) == [0] * num_ranks
