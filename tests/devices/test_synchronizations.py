"""The host waits for the device no more often than ``docs/hardware.md`` says, whatever the size of the model."""

from __future__ import annotations

from functools import partial

import pytest
from lightning.pytorch import seed_everything
from support.devices.cases import KINDS, TABLE, case_of, of, param
from support.devices.training import (
    Witness,
    build,
    make_module,
    make_trainer,
    result_of,
    small_chunks,
)

pytestmark = [
    pytest.mark.needs("simulated", "cuda"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

LIMITS = {
    "MLBFGS": 1,
    "CurvatureMonitor": 1,  # that of MLBFGS
    "PrioritySampling": 1,
    "GossipPGAStrategy": 1,
    "ByzantineStrategy": 3,
    "ByzantineMonitor": 3,  # those of ByzantineStrategy
    "StochasticSignStrategy": 3,
    "ShardedStepStrategy": 0,
    "AdversarialTraining": 0,
}
"""Per step; 0 for every other plug-in."""

NUM_STEPS, RARELY = 6, 100
SMALL, LARGE = [8], [128, 128, 128]
"""Hidden layers; the large model has twice the tensors, and several chunks."""


def quiet_case(name, **variant):
    """A run without logging steps, whose monitors measure at most in the first step."""
    trainer = {"max_epochs": 1, "limit_train_batches": NUM_STEPS, "limit_val_batches": 0}
    rare = {"every_n_steps": RARELY} if name.endswith("Monitor") else {}
    return case_of(name, {**rare, **variant, "trainer": trainer | {"log_every_n_steps": RARELY}})


def watch(case, folder):
    """Return what each step waits for, by size of the model; the first step prepares, and the last one finishes."""
    witnesses = []
    for sizes in (SMALL, LARGE):
        if case["model"]["class_path"] == "DigitsClassifier":
            case = case | {"model": of("DigitsClassifier", hidden_sizes=sizes, batch_norm=True)}
        seed_everything(0, verbose=False)
        witnesses.append(Witness())
        with small_chunks():
            trainer = make_trainer(case, folder, True, witnesses[-1:])
            trainer.fit(make_module(case), datamodule=build(case["data"]))
    steps = slice(1, NUM_STEPS - 1)
    return [each.synchronizations[steps] for each in witnesses], witnesses[-1].messages[steps]


AVERAGING = ("LocalSGDStrategy", "OverlapLocalSGDStrategy")
EVERY_STEP = [name for name in KINDS if name not in (*AVERAGING, *TABLE["cpu_only"])]


@pytest.mark.parametrize(("name", "case"), [param(x, quiet_case(x)) for x in EVERY_STEP])
def test_every_step_keeps_to_the_limit(name, case, tmp_path):
    (small, large), messages = result_of(partial(watch, case, tmp_path), case, tmp_path)
    print("COUNT", name, [len(x) for x in small], [len(x) for x in large])
    assert len(large) == NUM_STEPS - 2
    assert max(map(len, small + large)) <= LIMITS.get(name, 0), (small, large)
    # Collectives are native; only gossip is point-to-point by nature.
    assert any(messages) == (name == "GossipPGAStrategy")


@pytest.mark.parametrize(("name", "case"), [param(x, quiet_case(x, period=2)) for x in AVERAGING])
def test_averaging_waits_only_in_exchanges(name, case, tmp_path):
    (small, large), _ = result_of(partial(watch, case, tmp_path), case, tmp_path)
    print("COUNT", name, [len(x) for x in small], [len(x) for x in large])
    assert list(map(len, small)) == list(map(len, large))
    *_, between, exchange, after = map(len, large)
    assert (between, after) == (0, 0), large
    assert 1 <= exchange <= 2, large  # weights, and batch norm statistics
