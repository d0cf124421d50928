"""``source="auto"`` on two ranks: under DDP, FSDP2 and each strategy, against the closed form and against DDP."""

from __future__ import annotations

import warnings
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from support.once import once
from support.processes import run_ranks
from support.recorded_steps import (
    GRADIENT_SQ,
    TRACE,
    WIDTH,
    Regression,
    noise,
    stream,
    tail,
    trainer,
)
from support.sharding import torchrun
from torch import nn

import lightning_sgd as sgd

pytestmark = pytest.mark.ranks
STRATEGIES = {
    "DDP": (DDPStrategy, "ranks"),
    "FSDP2": (
        partial(ModelParallelStrategy, data_parallel_size=2, tensor_parallel_size=1),
        "ranks",
    ),
    "FSDP2 in a replica": (partial(sgd.LocalSGDStrategy, ranks_per_replica=2), "successive"),
    "Local SGD": (sgd.LocalSGDStrategy, "successive"),
    "Overlap": (sgd.OverlapLocalSGDStrategy, "successive"),
    "Gossip": (sgd.GossipPGAStrategy, "successive"),
    "Hogwild": (sgd.HogwildStrategy, "successive"),
    "Sharded step": (sgd.ShardedStepStrategy, "ranks"),
    "Sign": (sgd.StochasticSignStrategy, "ranks"),
    "Byzantine": (partial(sgd.ByzantineStrategy, "mean", num_byzantine=0), "ranks"),
}
WITHOUT_MOMENTUM = "FSDP2 in a replica", "Local SGD"
STRATEGIES |= {f"{x}, plain SGD": (STRATEGIES[x][0], "per-example") for x in WITHOUT_MOMENTUM}
AVERAGING = "FSDP2", "FSDP2 in a replica", "Sharded step"
SAME_DATA = [("auto", 1), ("auto", 2), ("ranks", 1), ("microbatches", 2), ("extra", 1)]


class Halves(Regression):
    """The mean of two equal outputs, so that each rank has a row of the weight; each gets half of the gradient."""

    def __init__(self, is_sharded, momentum):
        super().__init__(nn.Sequential(nn.Linear(WIDTH, 2, bias=False)), 1e-9, momentum)
        nn.init.constant_(self.net[0].weight, 0.25)
        self.is_sharded = is_sharded

    def configure_model(self):
        if self.is_sharded:
            import_module("torch.distributed.fsdp").fully_shard(
                self.net, mesh=self.device_mesh["data_parallel"]
            )


class Norms(Callback):
    def __init__(self):
        self.values = []

    def on_before_optimizer_step(self, trainer, pl_module, optimizer):
        self.values.append(float(pl_module.net[0].weight.grad.norm()))


def fit(name):
    monitors, norms = (noise(every_n_steps=20), tail(every_n_steps=20)), Norms()
    callbacks = (*monitors, norms) if name == "DDP" else monitors
    run = trainer(*callbacks, steps=40, devices=2, strategy=STRATEGIES[name][0]())
    run.fit(Halves("FSDP2" in name, 0.0 if "plain" in name else 0.9), stream(128))
    return {
        "source": monitors[0].recorder.source,
        "batch": monitors[0].batch_of_step,
        "noise": monitors[0].values,
        "tail": monitors[1].values,
        "norms": [2**each for each in monitors[1].gradient_norms[0].recent],
        "expected norms": norms.values,
    }


def with_a_single_example_on_one_rank(rank):
    batches = [(torch.randn(n, WIDTH), torch.randn(n)) for n in (8, 1 if rank else 8, 8)]
    run = trainer(
        monitor := noise(every_n_steps=1), steps=3, devices=2, strategy=sgd.LocalSGDStrategy()
    )
    run.fit(Regression(), iter(batches))
    return monitor.recorder.source, monitor.times


def with_the_same_data(source, accumulate):
    torch.manual_seed(0)
    batches = [(torch.randn(8, WIDTH), torch.randn(8)) for _ in range(12 * accumulate)]
    monitor = noise(every_n_steps=4, source=source)
    settings = {"devices": 2, "strategy": DDPStrategy(), "accumulate_grad_batches": accumulate}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer(monitor, steps=12, **settings).fit(Regression(), iter(batches))
    said = [str(x.message) for x in caught if "CriticalBatchSizeMonitor" in str(x.message)]
    return [(x.severity, x.code) for x in monitor.findings], monitor.noise_scale is None, said


def everything(rank):
    gathers = mock.patch("torch.distributed.tensor.DTensor.full_tensor", side_effect=AssertionError)
    with warnings.catch_warnings(), torchrun(rank, 2):
        warnings.simplefilter("ignore")
        with gathers:
            found = {"FSDP2": fit("FSDP2")}
        found["uneven"] = with_a_single_example_on_one_rank(rank)
        found |= {case: with_the_same_data(*case) for case in SAME_DATA}
        return found | {name: fit(name) for name in STRATEGIES if name not in found}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    start = partial(run_ranks, everything, 2, tmp_path_factory.mktemp("two"))
    return once(tmp_path_factory, "recorded_ranks", start)


@pytest.mark.parametrize("name", STRATEGIES)
def test_all_ranks_find_the_closed_form(found, name):
    first, second = (each[name] for each in found)
    assert (first["source"], first["batch"]) == (STRATEGIES[name][1], 256)
    assert sum(first["noise"]["gradient_sq"]) == pytest.approx(GRADIENT_SQ, rel=0.15)
    assert sum(first["noise"]["noise_trace"]) == pytest.approx(TRACE, rel=0.2)
    assert len(first["tail"]["pooled"]) == 2
    for key in ("noise", "tail", "norms"):
        torch.testing.assert_close(first[key], second[key], rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("name", ["DDP", *AVERAGING])
def test_norms_are_those_of_the_whole_mean_gradient(found, name):
    assert found[0][name]["norms"] == pytest.approx(found[0]["DDP"]["expected norms"], rel=1e-5)


@pytest.mark.parametrize("case", SAME_DATA, ids=str)
def test_ranks_with_the_same_data_get_a_warning_instead_of_advice(found, case):
    findings, has_no_scale, said = found[0][case]
    assert findings == [("warning", "same_data")]
    assert has_no_scale
    assert len(said) == 1
    assert "same data" in said[0]


def test_ranks_measure_together_although_one_has_no_examples_to_compare(found):
    assert [each["uneven"] for each in found] == [("per-example", [1, 2, 3])] * 2
