"""Checkpoints that release 516e9b28 wrote with folders, compression, replicas, FSDP2 and separate jobs keep resuming.

``final.pt`` holds the weights at which that release's uninterrupted run ended.
"""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from support import elastic
from support.frozen_checkpoints import round_as_in_0_5_0, statistics_as_in_0_7_0
from support.replica_checkpoints import SAVED_AT, ShardedTied, Tied, fit
from support.replica_training import on_ranks

from lightning_sgd import (
    ByzantineStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ResumableDataLoader,
    StochasticSignStrategy,
)

pytestmark = [
    pytest.mark.core,
    pytest.mark.ranks,
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

FOLDER, PAIRS = {"save_distributed_checkpoint": True}, {"ranks_per_replica": 2}
OUTER = {"period": 3, "outer_optimizer": "nesterov"}
CASES = {
    "local_sgd-int8-folder": (LocalSGDStrategy, {**OUTER, "compression": "int8", **FOLDER}, Tied),
    "local_sgd-int4-fsdp2": (
        LocalSGDStrategy,
        {**OUTER, "compression": "int4", **PAIRS},
        ShardedTied,
    ),
    "overlap_local_sgd-bf16-fsdp2-folder": (
        OverlapLocalSGDStrategy,
        {**OUTER, "compression": "bf16", **PAIRS, **FOLDER},
        ShardedTied,
    ),
    "gossip_pga-replicas": (GossipPGAStrategy, {"period": 5, "order": "overlap", **PAIRS}, Tied),
    "byzantine-replicas-folder": (
        ByzantineStrategy,
        {"aggregator": "cclip", "worker_momentum": 0.9, **PAIRS, **FOLDER},
        Tied,
    ),
    "stochastic_sign-folder": (
        StochasticSignStrategy,
        {"error_feedback": True, "feedback_rule": "vote", **FOLDER},
        Tied,
    ),
}
"""Two replicas each: the strategy, its arguments and the module."""


@pytest.fixture
def stored(root, request, tmp_path):
    """A function that copies a case's files; ``write(folder)`` makes missing ones under ``--write-checkpoints``."""

    def copy(name, write):
        kept = root / "tests" / "checkpoints" / "516e9b28" / name
        if request.config.getoption("--write-checkpoints") and not kept.exists():
            kept.mkdir(parents=True)
            write(kept)
        return shutil.copytree(kept, tmp_path / "stored")

    return copy


def without_dropout(module_class):
    """Dropout masks depend on whether torch was built with MKL."""
    module = module_class()
    module.net[3].p = 0.0
    return module


@pytest.mark.parametrize("name", CASES)
def test_replicas_resume(name, stored, tmp_path):
    strategy, arguments, module = CASES[name]
    num_ranks = 2 * arguments.get("ranks_per_replica", 1)
    run = partial(
        fit,
        num_ranks=num_ranks,
        strategy=partial(strategy, **arguments),
        module=partial(without_dropout, module),
    )

    def write(kept):
        def work(rank):
            os.chdir(tmp_path)  # keeps this machine's paths out of the file
            return run(Path(), rank)[0]

        torch.save(on_ranks(tmp_path, num_ranks, work)[0], kept / "final.pt")
        shutil.move(tmp_path / f"{SAVED_AT}.ckpt", kept)

    files = stored(name, write)
    checkpoint = files / f"{SAVED_AT}.ckpt"
    assert checkpoint.is_dir() == name.endswith("folder")

    def resume(rank):
        # Today's blocks give other rounding errors, of about one level.
        if atol := {"int8": 5e-4, "int4": 1e-2}.get(arguments.get("compression")):
            final, _ = run(tmp_path, rank, resume=checkpoint)
            torch.testing.assert_close(final, torch.load(files / "final.pt"), rtol=0, atol=atol)
        with pytest.MonkeyPatch.context() as patch:
            round_as_in_0_5_0(patch)
            return run(tmp_path, rank, resume=checkpoint)

    def work(rank):
        with statistics_as_in_0_7_0():
            return resume(rank)

    final, messages = on_ranks(tmp_path, num_ranks, work)[0]
    assert not [each for each in messages if "starts from" in each]
    torch.testing.assert_close(final, torch.load(files / "final.pt"), rtol=0, atol=1e-10)


class SaveReplica(Callback):
    """Saves in mid-round; ``ModelCheckpoint`` would put this machine's paths into the file."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 10:
            trainer.save_checkpoint(self.folder / f"replica{trainer.strategy.replica_id}.ckpt")


@pytest.mark.usefixtures("torchft")
def test_two_elastic_jobs_resume(stored, tmp_path):
    model = partial(elastic.Net, loader=ResumableDataLoader)

    def run(resume=None, **settings):
        with elastic.Job(tmp_path) as job:
            job.settings |= {"num_replicas": 2, "outer_optimizer": "nesterov"}
            job.lighthouse()
            replicas = [
                job.replica(
                    index,
                    model=model,
                    max_epochs=-1,
                    max_steps=19,
                    ckpt_path=resume and resume / f"replica{index}.ckpt",
                    **settings,
                )
                for index in range(2)
            ]
            return [each.result() for each in replicas]

    def write(kept):
        first, _ = run(callbacks=[SaveReplica(kept)])
        torch.save(first["weights"], kept / "final.pt")

    files = stored("elastic_local_sgd", write)
    first, second = run(files)
    elastic.assert_identical(first, second)
    assert min(first["read"]) == min(second["read"]) == 10
    torch.testing.assert_close(first["weights"], torch.load(files / "final.pt"))
