"""Monitors describe the final model within their budget. The clock counts forward and backward passes."""

from __future__ import annotations

import json
import logging
import math
import time
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint, Timer
from lightning.pytorch.loggers import CSVLogger
from support.training import Regression, batches, loss_of, trainer
from support.watching import assert_equal
from torch.nn.utils import parameters_to_vector
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader

from lightning_sgd import (
    CriticalBatchSizeMonitor,
    GaussianityMonitor,
    GradientErrorMonitor,
    LocalSGDStrategy,
    RankMonitor,
    ResumableDataLoader,
    TailIndexMonitor,
)
from lightning_sgd._run.finding import full_text
from lightning_sgd.callbacks._monitoring.budget import Sizes, TimeBudget

tail_index = partial(TailIndexMonitor, source="extra", save_figure=False)
noise_scale = partial(CriticalBatchSizeMonitor, source="extra", save_figure=False)
SGD = partial(torch.optim.SGD, lr=0.01)


class Timed(Regression):
    """Every pass takes a second, on a clock that otherwise stands still."""

    now = 0.0  # on the class, because monitors restore the attributes of an instance

    def training_step(self, batch, batch_idx):
        Timed.now += 1
        return super().training_step(batch, batch_idx)


@pytest.fixture
def fit(tmp_path, monkeypatch):
    monkeypatch.setattr(Timed, "now", 0.0)
    monkeypatch.setattr(time, "perf_counter", lambda: Timed.now)

    def fit(*callbacks, ckpt_path=None, data=None, **settings):
        run = trainer(tmp_path, callbacks=list(callbacks), max_epochs=-1, **settings)
        run.fit(
            Timed(SGD),
            data or ResumableDataLoader(batches().dataset, batch_size=8),
            ckpt_path=ckpt_path,
        )
        return run

    return fit


def test_a_fast_model_gets_its_passes_and_spreads_them_over_the_run(fit, monkeypatch):
    monkeypatch.setattr(time, "perf_counter", lambda: Timed.now / 400)  # 2.5 ms per pass
    monitor = CriticalBatchSizeMonitor(save_figure=False)
    fit(monitor, max_steps=640)
    assert sum(step > 320 for step in monitor.times) >= 15
    assert Timed.now / 400 - 1.6 < 0.02 * 1.6 + 4
    assert math.isfinite(monitor.noise_scale.high)


def stop_at(step):
    def stop(run, *args):
        run.should_stop = run.global_step == step

    return LambdaCallback(on_train_batch_end=stop)


def test_noise_monitors_give_five_points_in_1000_steps_for_five_percent_together(fit):
    tails, scale = tail_index(), noise_scale()
    run = fit(tails, scale, max_steps=1000)
    assert tails.times == [0, 250, 500, 750, 1000]
    assert scale.times == [0, 300, 500, 800, 1000]
    assert (tails._schedule.budget.spent, scale._schedule.budget.spent, Timed.now) == (32, 16, 1048)
    # The second half of the run, weighted by 2 - 1, 2 - 1 and 8 - 1 gradients.
    trace, square = (
        np.dot(scale.values[key][2:], [1, 1, 7]) for key in ("noise_trace", "gradient_sq")
    )
    assert scale.noise_scale.value == pytest.approx(trace / square if square > 0 else np.inf)
    assert "over steps 500 to 1000" in full_text(scale.compute_findings(run, run.lightning_module))


def test_rank_monitor_gives_five_points_in_one_epoch_of_1000_steps(fit):
    class Slow(RankMonitor):
        def measure(self, *args):
            Timed.now += 3 * self._schedule.size / self._schedule.budget.sizes.full
            return super().measure(*args)

    monitor = Slow(min_side=4, save_figure=False)
    fit(monitor, data=DataLoader([next(iter(batches()))] * 1000, batch_size=None), max_steps=1000)
    assert monitor.history.times == [0, 250, 500, 750, 1000]
    assert Timed.now <= 1030


def test_warm_up_in_the_first_measurement_does_not_cost_a_point():
    schedule = TimeBudget(500, 0.02, sizes=Sizes(64, 4, 16, 4))
    schedule.record("look", 0, cost=9.0, size=4)  # instead of 4
    assert schedule.choose(250, 250.0, progress=0.25) == ("look", 4)


@given(every=st.integers(1, 50), share=st.floats(0.005, 0.5), unit=st.floats(0.02, 5.0))
def test_only_the_first_and_the_final_measurement_exceed_the_budget(every, share, unit):
    schedule, costs = TimeBudget(every, share, sizes=Sizes(64, 4, 16, 4)), []
    schedule.record("look", 0, 4 * unit, size=4)
    for step in range(1, 1001):
        is_due = schedule.is_due(step) or step == 1000
        if is_due and (choice := schedule.choose(step, step, step / 1000)):
            costs.append(choice.size * unit)
            schedule.record("look", step, costs[-1], size=choice.size)
    *between, final = costs
    budget = 1000 * share * (1 + 1e-9)
    assert final >= 16 * unit
    assert sum(between) <= budget
    assert len(between) >= 3 or budget < 13 * unit
    assert schedule.spent <= budget or budget < 64 * unit


@pytest.mark.parametrize("stop", [10, 13], ids=["right after a shrunk measurement", "between two"])
@pytest.mark.parametrize(("make", "size"), [(tail_index, 16), (noise_scale, 8)])
def test_the_final_model_is_measured_after_an_early_stop(fit, tmp_path, make, size, stop):
    monitor = make(max_overhead=0.4)
    logger = CSVLogger(tmp_path, name="", version="")
    fit(monitor, stop_at(stop), max_steps=40, logger=logger, log_every_n_steps=5)
    assert monitor.times == sorted({0, 10, stop})
    # A shrunk sample is the one that this `num_batches` gives.
    unlimited = make(num_batches=size, max_overhead=None)
    fit(unlimited, stop_at(stop), max_steps=40)
    name = "coordinate" if make is tail_index else "noise_trace"
    assert monitor.values[name][-1] == unlimited.values[name][-1]
    last = np.genfromtxt(tmp_path / "metrics.csv", delimiter=",", names=True, deletechars="")[-1]
    assert (last["step"], last[f"{monitor._figure_stem}/{name}"]) == (
        stop - 1,
        monitor.values[name][-1],
    )
    said = json.loads((tmp_path / "findings.json").read_text())["plugins"][type(monitor).__name__]
    assert f"step {stop}" in said["end"] or f"to {stop}" in said["end"]


def test_the_budget_is_planned_over_max_time(fit, monkeypatch):
    monkeypatch.setattr(Timer, "time_elapsed", lambda *_: Timed.now)
    monitor = tail_index(every_n_steps=5, max_overhead=0.2)
    run = fit(monitor, max_time={"seconds": 100})
    assert len(monitor.times) == 5
    assert monitor.times[-1] == run.global_step < 100


def test_the_last_gradient_is_measured_although_validation_drops_it(tmp_path):
    class Validated(Regression):
        def on_before_optimizer_step(self, optimizer):
            self.grad_sq = sum(float(param.grad.square().sum()) for param in self.parameters())

        def validation_step(self, batch):
            self.log("score", 1.0)

    monitor, module = GradientErrorMonitor(), Validated(SGD)
    callbacks = [monitor, EarlyStopping("score", patience=1)]
    trainer(tmp_path, callbacks=callbacks, max_epochs=100).fit(module, batches(), batches())
    assert monitor.grad_sq == pytest.approx([module.grad_sq])


def test_gradients_of_training_are_recorded_in_the_last_step(fit):
    monitor = noise_scale(source="microbatches")
    fit(monitor, max_steps=12, accumulate_grad_batches=2, limit_train_batches=6)
    assert (monitor.times, Timed.now) == ([0, 3, 6, 9, 11], 24)


@pytest.mark.filterwarnings("ignore:Checkpoint directory")
def test_a_resumed_run_continues_the_plan(fit, tmp_path):
    whole, resumed = ([make(max_overhead=0.4) for make in (tail_index, noise_scale)] for _ in "ab")
    checkpoints = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=15)
    fit(*whole, checkpoints, max_steps=40, enable_checkpointing=True)
    fit(
        *resumed,
        checkpoints,
        max_steps=40,
        enable_checkpointing=True,
        ckpt_path=tmp_path / "step=15.ckpt",
    )
    assert whole[0].times == [0, 10, 20, 30, 40]
    for ours, expected in zip(resumed, whole, strict=True):
        states = (
            tree_map_only(torch.Tensor, torch.Tensor.tolist, x.state_dict())
            for x in (ours, expected)
        )
        np.testing.assert_equal(*states)


def test_cost_and_progress_are_printed_before_the_work_is_done(fit, monkeypatch):
    lines = []
    for module in ("monitor", "messages"):
        target = f"lightning_sgd.callbacks._monitoring.{module}.rank_zero_info"
        monkeypatch.setattr(target, lambda text: lines.append((Timed.now, text)))
    fit(tail_index(num_batches=20, max_overhead=None), max_steps=1)
    assert lines[:3] == [
        (2, "TailIndexMonitor: expect about 20.0 s and up to 47.0 kB for the first measurement."),
        (4, "TailIndexMonitor: measuring, 2/18 batches, about 16 s left."),
        (14, "TailIndexMonitor: measuring, 12/18 batches, about 6 s left."),
    ]


@pytest.mark.usefixtures("verbose")
def test_a_measurement_that_cannot_give_a_result_is_skipped(fit, monkeypatch, caplog):
    monitor = GaussianityMonitor(source="microbatches")
    monkeypatch.delattr(type(monitor.collector), "begin_step")
    with caplog.at_level(logging.INFO):
        fit(monitor, max_steps=2, accumulate_grad_batches=2)
    assert "a step has 2 gradients and the tests need 20" in caplog.text


@pytest.mark.ranks
@pytest.mark.full_matrix  # `test_own_monitor.py` checks the final measurement under Local SGD, too
def test_local_sgd_is_measured_on_the_average_of_the_replicas(fit, tmp_path):
    def loss(module, batch):
        weights = parameters_to_vector(module.parameters()).detach()
        torch.save(weights, tmp_path / f"{module.global_step}-{module.global_rank}.pt")
        return loss_of(module.net, batch)

    def train(*monitors):
        strategy = LocalSGDStrategy(period=4, start_method="fork")
        return fit(*monitors, stop_at(7), devices=2, strategy=strategy).lightning_module

    rank = RankMonitor(min_side=4, every_n_steps=5, save_figure=False)
    module = train(tail_index(8, loss_fn=loss, every_n_steps=5), rank)
    seen = {file.stem: torch.load(file, weights_only=True) for file in tmp_path.glob("?-?.pt")}
    final = parameters_to_vector(module.parameters()).detach()
    assert_equal([seen["5-0"], seen["7-0"], seen["7-1"]], [seen["5-1"], final, final], "weights")
    assert torch.equal(final, parameters_to_vector(train().parameters()))
    rank._fetch_results()
    norm = np.linalg.norm(module.net[0].weight.detach().numpy(), 2)
    stable_rank = float(module.net[0].weight.detach().square().sum()) / norm**2
    assert rank.state_dict()["last_values"]["rank/stable_rank"] == pytest.approx(
        stable_rank, rel=1e-5
    )
