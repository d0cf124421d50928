"""``SkipBadSteps`` under every strategy. ``test_sharded.py`` has the cases of CI."""

from __future__ import annotations

import json
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from support.bad_batches import (
    NAN,
    SPIKE,
    Classifier,
    Manual,
    Sharded,
    assert_identical,
    fit_rank,
    held_out_loss,
    make_batches,
    scaled,
)
from support.rank_processes import run_as_torchrun
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from lightning_sgd import (
    ByzantineStrategy,
    DPSign,
    GossipPGAStrategy,
    HogwildStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
    StochasticSignStrategy,
    TailIndexMonitor,
)

pytestmark = [
    pytest.mark.ranks,
    pytest.mark.full_matrix,
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

BAD = {0: {20: SPIKE}, 1: {0: NAN, 23: NAN}}
SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9)


def outcomes(folder, make, bad=BAD, num_ranks=2, settings=dict, **more):
    def work(rank):
        return fit_rank(folder, rank, make(), bad, devices=num_ranks, **settings(), **more)

    return run_as_torchrun(work, num_ranks, folder)


def results(*args, **kwargs):
    found = outcomes(*args, **kwargs)
    assert [each.error for each in found] == [""] * len(found)
    return [each.result for each in found]


def values_of(result):
    return result["findings"][0]["values"]


TOGETHER = {
    "ddp": (DDPStrategy, {}),
    "ddp, manual": (DDPStrategy, {"module": Manual}),
    "ddp, float16": (DDPStrategy, {"settings": scaled}),
    "fsdp2": (partial(ModelParallelStrategy, 2, 1), {"module": Sharded}),
    "sharded_step": (ShardedStepStrategy, {"gradient_clip_val": 0.1}),
    "sharded_step, gathered": (partial(ShardedStepStrategy, full_gradients=True), {}),
    "sharded_step, manual": (ShardedStepStrategy, {"module": Manual}),
    "sharded_step, float16": (ShardedStepStrategy, {"settings": scaled}),
    "warm-up": (partial(LocalSGDStrategy, warmup_steps=100), {}),
    "warm-up, float16": (partial(LocalSGDStrategy, warmup_steps=100), {"settings": scaled}),
    "one replica": (partial(LocalSGDStrategy, ranks_per_replica=2, period=100), {}),
    "one sharded replica": (
        partial(LocalSGDStrategy, ranks_per_replica=2, period=100),
        {"module": Sharded},
    ),
}


@pytest.mark.parametrize("name", TOGETHER)
def test_ranks_that_share_a_gradient_skip_together(name, tmp_path):
    make, settings = TOGETHER[name]
    ours = results(tmp_path, make, **settings)
    expected = results(tmp_path, make, {}, dropped={0, 20, 23}, skips=False, **settings)
    count = 2 if "manual" in name else 1
    for mine, theirs in zip(ours, expected, strict=True):
        assert_identical(mine["state"], theirs["state"])
        assert mine["scaler"] == theirs["scaler"]
        assert mine["findings"] == ours[0]["findings"]
    values = values_of(ours[0])
    assert values["steps"][::count] == [0, 20 * count, 23 * count]
    assert values["ranks"][::count] == [[1], [0, 1], [1]]
    names = {file.name for file in (tmp_path / "bad_batches").iterdir()}
    assert {"step_0_rank_1.pt", f"step_{20 * count}_rank_0.pt"} <= names
    assert "step_0_rank_0.pt" not in names


def test_ddp_ranks_agree_even_if_their_gradients_differ(tmp_path):
    class Faulty(Classifier):
        def on_after_backward(self):
            if (self.global_rank, self.global_step) == (1, 5):
                self.net[0].weight.grad[0, 0] = torch.inf

    ours = results(tmp_path, DDPStrategy, {}, module=Faulty)
    expected = results(tmp_path, DDPStrategy, {}, dropped={5}, skips=False)
    for mine, theirs in zip(ours, expected, strict=True):
        assert_identical(mine["state"], theirs["state"])
        assert values_of(mine)["layers"] == ["net.0"]


ALONE = {
    "local_sgd": (partial(LocalSGDStrategy, period=4), {}),
    "int2": (partial(LocalSGDStrategy, period=4, compression="int2"), {}),
    "drift": (partial(LocalSGDStrategy, period=4, drift_correction=True), {}),
    "outer": (partial(LocalSGDStrategy, period=4, outer_optimizer="nesterov"), {}),
    "float16": (partial(LocalSGDStrategy, period=4), {"settings": scaled}),
    "monitored": (
        partial(LocalSGDStrategy, period=4),
        {"settings": lambda: {"callbacks": [TailIndexMonitor(save_figure=False)]}},
    ),
    "overlap": (partial(OverlapLocalSGDStrategy, period=4), {}),
    "gossip": (partial(GossipPGAStrategy, period=4), {}),
    "hogwild": (partial(HogwildStrategy, lockstep=True), {}),
}


@pytest.mark.parametrize("name", ALONE)
def test_a_replica_skips_alone_and_stays_in_step(name, tmp_path):
    make, settings = ALONE[name]
    ours = results(tmp_path, make, **settings)
    clean = results(tmp_path, make, {}, **settings)
    plain = results(tmp_path, make, {}, skips=False, **settings)
    assert_identical(clean[1]["state"], plain[1]["state"])
    assert_identical(ours[0]["state"][0], ours[1]["state"][0])
    # Three of 80 batches are missing, in a run that is far from its end.
    assert held_out_loss(ours[0]) == pytest.approx(held_out_loss(clean[0]), rel=0.05)
    for mine in ours:
        assert values_of(mine)["steps"] == [0, 20, 23]
        assert values_of(mine)["ranks"] == [[1], [0], [1]]
        assert mine["logged"] == 3


def test_local_sgd_equals_a_plain_loop_that_leaves_the_steps_out(tmp_path):
    make = partial(LocalSGDStrategy, period=4, drift_correction=False)
    ours, _ = results(tmp_path, make, module=partial(Classifier, SGD))
    replicas = [Classifier(), Classifier()]
    optimizers = [SGD(each.parameters()) for each in replicas]
    data = [make_batches(seed=rank) for rank in range(2)]
    for step in range(40):
        for rank in (rank for rank in range(2) if step not in BAD[rank]):
            optimizers[rank].zero_grad()
            replicas[rank].loss(data[rank][step]).backward()
            optimizers[rank].step()
        if step % 4 == 3:
            for pair in zip(*(each.state_dict().values() for each in replicas), strict=True):
                if pair[0].is_floating_point():
                    pair[1].copy_(pair[0].add_(pair[1]).div_(2))
    for name, expected in replicas[0].state_dict().items():
        if expected.is_floating_point():
            torch.testing.assert_close(ours["state"][0][name], expected)


@pytest.mark.parametrize(
    "make",
    [
        DDPStrategy,
        ShardedStepStrategy,
        StochasticSignStrategy,
        partial(LocalSGDStrategy, period=4, drift_correction=True),
    ],
)
def test_the_spike_of_one_rank_is_named_and_trained_on(make, tmp_path):
    bad = {1: {21: SPIKE}}
    ours = results(tmp_path, make, bad, max_norm=None)
    for mine, theirs in zip(ours, results(tmp_path, make, bad, skips=False), strict=True):
        assert_identical(mine["state"], theirs["state"])
        assert (mine["findings"][0]["code"], values_of(mine)["steps"]) == (
            "spikes_trained_on",
            [21],
        )
    assert (tmp_path / "bad_batches/step_21_rank_1.pt").exists()


def test_a_skipped_step_does_not_enter_the_drift_correction(tmp_path):
    make = partial(LocalSGDStrategy, period=4, drift_correction=True)
    spiked, _ = results(tmp_path, make, {1: {21: SPIKE}})
    broken, _ = results(tmp_path, make, {1: {21: NAN}})
    assert values_of(spiked)["causes"] == ["max_norm"]
    assert_identical(spiked["state"], broken["state"])


@pytest.mark.parametrize("module", [Classifier, Sharded])
def test_the_ranks_of_one_replica_skip_together(module, tmp_path):
    make = partial(LocalSGDStrategy, period=4, ranks_per_replica=2)
    ours = results(tmp_path, make, {3: {5: NAN, 21: SPIKE}}, num_ranks=4, module=module)
    assert values_of(ours[0])["ranks"] == [[3], [2, 3]]
    assert [int(each["state"][1][0][0]["step"]) for each in ours] == [40, 40, 38, 38]
    assert held_out_loss(ours[0]) < 0.8


def test_no_vote_is_taken_on_a_bad_step(tmp_path):
    before, _ = results(tmp_path, StochasticSignStrategy, {}, num=21, skips=False)
    for mine in results(tmp_path, StochasticSignStrategy, {1: {21: SPIKE, 22: NAN}}, num=23):
        assert values_of(mine)["steps"] == [21, 22]
        assert_identical(mine["state"], before["state"])


def test_byzantine_judges_the_aggregate(tmp_path):
    """The rule drops a NaN of one rank, which therefore cannot end the run."""
    bad = {0: {25: SPIKE}, 1: dict.fromkeys(range(80), NAN)}
    for mine in results(tmp_path, ByzantineStrategy, bad, num=80):
        assert values_of(mine)["steps"] == [25]
        assert held_out_loss(mine) < 0.8


@pytest.mark.parametrize(
    "make", [DDPStrategy, ShardedStepStrategy, partial(LocalSGDStrategy, period=4)]
)
def test_many_bad_steps_of_one_rank_end_all_ranks(make, tmp_path):
    bad = {1: dict.fromkeys(range(10, 200), NAN)}

    def logger():
        return {"logger": CSVLogger(tmp_path, version=0)}

    first, second = outcomes(tmp_path, make, bad, num=200, settings=logger)
    assert "At step 57, the loss on rank 1 was not finite" in second.error
    assert "rank 1" in first.error
    record = json.loads((tmp_path / "lightning_logs/version_0/findings.json").read_text())
    assert record["findings"]["SkipBadSteps"][0]["values"]["num_skipped"] == 48


@pytest.mark.parametrize("make", [DDPStrategy, partial(LocalSGDStrategy, period=4)])
def test_a_resumed_run_decides_and_reports_alike(make, tmp_path):
    def saving():
        saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, enable_version_counter=False)
        return {"callbacks": [saver], "enable_checkpointing": True, "max_epochs": 3, "num": 12}

    bad = {1: {1: NAN, 9: SPIKE}}
    whole = results(tmp_path, make, bad, settings=saving)
    resumed = results(tmp_path, make, bad, settings=saving, ckpt_path=tmp_path / "epoch=1.ckpt")
    assert values_of(whole[0])["steps"] == [1, 9, 13, 21, 25, 33]
    for mine, theirs in zip(resumed, whole, strict=True):
        assert_identical(mine["state"], theirs["state"])
        assert mine["findings"] == theirs["findings"]


def power_sgd():
    state = powerSGD_hook.PowerSGDState(None)
    return DDPStrategy(ddp_comm_state=state, ddp_comm_hook=powerSGD_hook.powerSGD_hook)


@pytest.mark.parametrize(
    ("make", "argument"),
    [
        (power_sgd, "ddp_comm_state"),
        (partial(HogwildStrategy, share_buffers=True), "share_buffers"),
        (partial(StochasticSignStrategy, workers="both"), "workers"),
        (
            partial(StochasticSignStrategy, compressor=DPSign(1.0, 1e-5, 1.0), buffers="local"),
            "compressor",
        ),
    ],
)
def test_what_cannot_work_is_rejected_on_all_ranks(make, argument, tmp_path):
    for outcome in outcomes(tmp_path, make):
        assert outcome.error.startswith(f"ValueError: Expected `{argument}`")
        assert "SkipBadSteps" in outcome.error
