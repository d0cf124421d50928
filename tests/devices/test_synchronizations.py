"""The host waits for the device no more often than ``docs/internals.md`` says, whatever the size of the model."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from support.devices.cases import KINDS, TABLE, case_of, of, param
from support.devices.training import (
    DeviceWitness,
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
    "MLBFGS": (1, 3),  # adds a curvature pair
    "CurvatureMonitor": (1, 3),  # those of MLBFGS
    "PrioritySampling": (1, 5),  # checks the loss, as once in 256 steps
    "HardSampleMonitor": (0, 4),  # the same check
    "TailAveraging": (0, 1),  # begins to average, and looks for infinite entries once
    "AdversarialTraining": (2, 2),
    "SkipBadSteps": (1, 1),
    "SkipBadSteps-sharded": (3, 3),  # with those of ShardedStepStrategy
    "BatchSizeDoubling": (0, 1),  # doubles, and logs that
    "LocalSGDStrategy": (0, 3),  # averages weights, and compares and averages buffers
    "LocalSGDStrategy-drift": (0, 6),  # also checks the mean, and exchanges the corrections
    "LocalSGDStrategy-int2": (0, 4),  # reads the samples, the sums, the exchange and its check
    "OverlapLocalSGDStrategy": (0, 2),  # ends a round
    "GossipPGAStrategy": (1, 3),  # as Local SGD
    "ElasticLocalSGDStrategy": (1, 5),  # two ranks average gradients; a round also checks for NaN
    "ShardedStepStrategy": (2, 2),
    "ShardedStepStrategy-full": (2, 2),
    "StochasticSignStrategy": (5, 5),  # three find the zeros that these gradients have in common
    "StochasticSignStrategy-private": (2, 2),
    "ByzantineStrategy": (2, 2),
    "ByzantineMonitor": (2, 2),  # those of ByzantineStrategy
}
"""In an ordinary step, and in the one step of these runs that does what the comment says; 0 for other plug-ins.

A round that uses earlier weights first reads the samples of the present ones: a rollback through ``.data`` leaves no
other trace.
"""

NUM_STEPS, RARELY = 6, 100
SMALL, LARGE = [8], [128, 128, 128]
"""Hidden layers; the large model has twice the tensors, and several chunks."""


def quiet_case(name, **settings):
    """A run without logging steps, whose monitors measure at most in the first step."""
    trainer = {"max_epochs": 1, "limit_train_batches": NUM_STEPS, "limit_val_batches": 0}
    rare = {"every_n_steps": RARELY} if name.endswith("Monitor") else {}
    rare |= {"period": 2} if name == "OverlapLocalSGDStrategy" else {}
    return case_of(name, {**rare, **settings, "trainer": trainer | {"log_every_n_steps": RARELY}})


def watch(case, folder, batch_norm=True):
    """Return what each step waits for, by size of the model; the first step prepares, and the last one finishes."""
    witnesses = []
    for sizes in (SMALL, LARGE):
        if case["model"]["class_path"] == "DigitsClassifier":
            case = case | {
                "model": of("DigitsClassifier", hidden_sizes=sizes, batch_norm=batch_norm)
            }
        seed_everything(0, verbose=False)
        witnesses.append(DeviceWitness())
        with small_chunks():
            trainer = make_trainer(case, folder, True, witnesses[-1:])
            trainer.fit(make_module(case), datamodule=build(case["data"]))
    steps = slice(1, NUM_STEPS - 1)
    return [each.synchronizations[steps] for each in witnesses], witnesses[-1].messages[steps]


CASES = [param(name, quiet_case(name)) for name in KINDS if name not in TABLE["cpu_only"]]
DRIFT = quiet_case("LocalSGDStrategy", drift_correction=True, period=3)
CASES.append(param("LocalSGDStrategy-drift", DRIFT))
INT2 = quiet_case(
    "LocalSGDStrategy",
    compression="int2",
    config={"optimizer": {"class_path": "torch.optim.Adam"}},
    period={0: 1, 1: 3},
    buffers="local",
)
CASES.append(param("LocalSGDStrategy-int2", INT2))
PRIVATE = {"compressor": "dp(epsilon=0.5, delta=1e-5, clip=1.0)", "buffers": "local"}
CASES.append(
    param("StochasticSignStrategy-private", quiet_case("StochasticSignStrategy", **PRIVATE))
)
CASES.append(
    param("ShardedStepStrategy-full", quiet_case("ShardedStepStrategy", full_gradients=True))
)
SKIPPING = quiet_case("ShardedStepStrategy")
SKIPPING["trainer"]["callbacks"] = [of("SkipBadSteps")]
CASES.append(param("SkipBadSteps-sharded", SKIPPING))
CASES[-1].marks.append(pytest.mark.full_matrix)


@pytest.mark.parametrize(("name", "case"), CASES)
def test_every_step_keeps_to_the_limit(name, case, tmp_path):
    (small, large), messages = result_of(partial(watch, case, tmp_path), case, tmp_path)
    counts = list(map(len, large))
    if name == "OverlapLocalSGDStrategy":  # its first round waits for the samples, but for no mean
        assert counts.pop(0) == 1, large
    if name == "RankMonitor":  # its final measurement reads the features of the last three batches
        assert [counts.pop(), counts.pop()] == [1, 1], large
    *ordinary, most = sorted(counts)
    limit, rare_limit = LIMITS.get(name, (0, 0))
    assert max(ordinary) <= limit, large
    assert most <= rare_limit, large
    assert list(map(len, large)) == list(map(len, small))
    # Collectives are native; only gossip is point-to-point by nature.
    assert any(messages) == (name == "GossipPGAStrategy")


@pytest.mark.parametrize(
    ("name", "batch_norm", "accumulate", "source"),
    [
        ("TailIndexMonitor", True, 1, "the last 64 training steps"),
        ("CriticalBatchSizeMonitor", False, 1, "successive training steps"),
        ("CriticalBatchSizeMonitor", True, 1, "successive training steps"),
        ("CriticalBatchSizeMonitor", True, 2, "micro-batches"),
        ("CriticalBatchSizeMonitor", False, 1, "per-example gradients"),
    ],
)
def test_recording_the_steps_never_waits(
    name, batch_norm, accumulate, source, tmp_path, caplog, monkeypatch
):
    case = quiet_case(name, num_batches=64 if name == "TailIndexMonitor" else 16)
    case["trainer"]["accumulate_grad_batches"] = accumulate
    case["optimizer"] = of("torch.optim.SGD", lr=0.01, momentum=0.9 * ("example" not in source))
    monkeypatch.setattr("lightning_sgd.CriticalBatchSizeMonitor._can_draw", lambda *_: False)
    synchronizations, _ = watch(case, tmp_path, batch_norm)
    assert source in caplog.text
    assert not any(map(any, synchronizations)), synchronizations


@pytest.mark.ranks
@pytest.mark.needs("cuda")
def test_a_replica_waits_once_per_step_however_many_buckets_it_averages(tmp_path):
    name, trainer = "LocalSGDStrategy", quiet_case("LocalSGDStrategy")["trainer"] | {"devices": 4}
    settings = {"period": 3, "ranks_per_replica": 2, "compression": "int4", "buffers": "local"}
    case = case_of(name, {**settings, "trainer": trainer})
    (small, large), _ = result_of(partial(watch, case, tmp_path), case, tmp_path)
    assert list(map(len, small)) == list(map(len, large)) == [1, 5, 1, 1], (small, large)


@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.needs("cuda")
@pytest.mark.parametrize(
    "name", ["LocalSGDStrategy", "GossipPGAStrategy", "OverlapLocalSGDStrategy"]
)
def test_measuring_skew_adds_no_wait(name, tmp_path):
    def count(drift_correction):
        case = quiet_case(name, drift_correction=drift_correction)
        case["trainer"]["max_epochs"] = 8  # two windows
        seed_everything(0, verbose=False)
        witness = DeviceWitness()
        make_trainer(case, tmp_path, True, [witness]).fit(make_module(case), build(case["data"]))
        return list(map(len, witness.synchronizations))

    measured, plain = result_of(lambda: [count("auto"), count(False)], quiet_case(name), tmp_path)
    assert len(plain) == 8 * NUM_STEPS
    assert measured == plain


class Edits(Callback):
    """Clamps before every step, diverges in the third, and rolls back after the fifth."""

    def __init__(self, *, clamps, through_data):
        self.clamps, self.through_data = clamps, through_data

    @torch.no_grad()
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        params = list(module.parameters())
        if self.clamps:
            params[0].clamp_(-1e6, 1e6)
        if batch_idx == 1:
            self.saved = [weight.clone() for weight in params]
        for weight, saved in zip(params, self.saved, strict=True) if batch_idx == 5 else ():
            (weight.data if self.through_data else weight).copy_(saved)
            trainer.optimizers[0].state.clear()

    def on_after_backward(self, trainer, module):
        for weight in module.parameters() if trainer.global_step == 2 else ():
            weight.grad *= 1e4


@pytest.mark.ranks
@pytest.mark.needs("cuda")
@pytest.mark.parametrize(
    ("clamps", "through_data", "waiting"),
    [(False, False, [3, 5, 7]), (False, True, [3, 7]), (True, False, [3, 7])],
)
def test_a_rollback_is_noticed_by_the_next_round(clamps, through_data, waiting, tmp_path):
    name = "LocalSGDStrategy"
    trainer = quiet_case(name)["trainer"] | {"limit_train_batches": 10}
    settings = {"period": 4, "outer_optimizer": "nesterov", "trainer": trainer}
    case = case_of(name, settings) | {"optimizer": of("torch.optim.SGD", lr=0.1)}

    def work():
        witness, module = DeviceWitness(), make_module(case)
        edits = Edits(clamps=clamps, through_data=through_data)
        make_trainer(case, tmp_path, True, [witness, edits]).fit(module, build(case["data"]))
        largest = max(float(weight.detach().abs().max()) for weight in module.parameters())
        return [i for i, each in enumerate(witness.synchronizations[:9]) if each and i], largest

    found, largest = result_of(work, case, tmp_path)
    assert found == waiting
    assert largest < 2
