"""Changing the strategy does not change what the hooks of a user see and do. The habits share one process group."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from support.habits import HABITS, Habit, observe
from support.replica_training import on_ranks

import lightning_sgd
from lightning_sgd.catalogue import plugins

pytestmark = [
    pytest.mark.ranks,
    pytest.mark.filterwarnings("ignore:Checkpoint directory .* is not empty"),
    pytest.mark.filterwarnings("ignore:ScheduleFreeSGD gets signs"),
]

EQUAL_TO_DDP = {
    "LocalSGDStrategy": {"period": 1},
    "GossipPGAStrategy": {"topology": "complete", "period": 3},
    "OverlapLocalSGDStrategy": {"warmup_steps": 100},
    "ElasticLocalSGDStrategy": {"period": 1, "num_replicas": 1},
    "ByzantineStrategy": {"aggregator": "mean"},
    "ShardedStepStrategy": {},
}
OTHERS = {
    "StochasticSignStrategy": {"compressor": "sto"},
    "HogwildStrategy": {"lockstep": True},
    # Their ranks have different weights whenever a validation starts.
    "LocalSGDStrategy": {"period": 3},
    "GossipPGAStrategy": {"period": 3, "order": "overlap"},
    "OverlapLocalSGDStrategy": {"period": 3},
}
REJECTED = {("ShardedStepStrategy", "schedule-free eval and train")}
"""It takes only optimizers that it knows to work on slices."""

DIFFERENT = {
    "ElasticLocalSGDStrategy": {
        "weights clamped after validation": ["on_save_checkpoint", "state_dict"],
        "pruning": ["on_save_checkpoint"],
    }
}
"""It saves the last committed round, which a lasting edit reaches only with the next one."""

CLOSE = {"rtol": 1e-9, "atol": 1e-9}


def observe_all(folder, make, habits):
    """By rank and habit, what the hooks saw."""

    def work(rank):
        return {
            name: observe(folder / str(index), rank, make, habit)
            for index, (name, habit) in enumerate(habits.items())
        }

    return on_ranks(folder, 2, work)


def differences(ours, theirs, hooks):
    return [
        hook
        for hook in hooks
        if len(ours[hook]) != len(theirs[hook])
        or not all(map(partial(torch.allclose, **CLOSE), ours[hook], theirs[hook]))
    ]


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    return observe_all(tmp_path_factory.mktemp("ddp"), DDPStrategy, HABITS)


def test_every_strategy_is_in_the_table():
    assert {plugin.name for plugin in plugins("strategy")} == {*EQUAL_TO_DDP, *OTHERS}


@pytest.mark.parametrize("name", EQUAL_TO_DDP)
def test_hooks_see_what_they_see_under_ddp(ddp, tmp_path, name):
    habits = {key: habit for key, habit in HABITS.items() if (name, key) not in REJECTED}
    make = partial(getattr(lightning_sgd, name), **EQUAL_TO_DDP[name])
    wrong = {
        (habit, rank): hooks
        for rank, seen in enumerate(observe_all(tmp_path, make, habits))
        for habit in habits
        if (hooks := differences(seen[habit], ddp[rank][habit], ddp[rank][habit]))
    }
    known = DIFFERENT.get(name, {})
    assert wrong == {(habit, rank): known[habit] for habit in known for rank in range(2)}


@pytest.mark.parametrize("name", OTHERS)
def test_habits_leave_training_as_it_was_and_see_one_model(tmp_path, name):
    habits = {key: habit for key, habit in HABITS.items() if habit.without is not None}
    plain = {habit.without: Habit(habit.without) for habit in habits.values()}
    make = partial(getattr(lightning_sgd, name), **OTHERS[name])
    ranks = observe_all(tmp_path, make, habits | plain)
    wrong = {}
    for key, habit in habits.items():
        first, second = (seen[key] for seen in ranks)
        hooks = ["on_train_batch_end", "on_validation_start"]
        found = [x for seen in ranks for x in differences(seen[key], seen[habit.without], hooks)]
        own = {"on_train_batch_end", "validation_step" if "rank 0" in key else ""}
        found += [f"{x} between ranks" for x in differences(first, second, first.keys() - own)]
        if "export" in first and not torch.equal(first["export"][0], first["state_dict"][0]):
            found.append("export")
        wrong |= {key: found} if found else {}
    assert not wrong
