"""CommunicationMonitor against hand-counted bytes, and against NumPy on the weights of every rank."""

from __future__ import annotations

import csv
import io
import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from rich.console import Console
from support.rank_processes import run_as_torchrun
from support.strategy_training import FORK, Run, ddp, loader, sgd
from support.training import Regression, TwoOptimizers, trainer
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from lightning_sgd import CommunicationMonitor, LocalSGDStrategy
from lightning_sgd.callbacks.communication_monitor.communication_monitor import COUNTS
from lightning_sgd.callbacks.communication_monitor.rank_table import rank_table
from lightning_sgd.callbacks.communication_monitor.traffic_source import find_source
from lightning_sgd.functional.distributed.flat_buffers import consensus_distance
from lightning_sgd.functional.distributed.traffic import Traffic, blocked_share
from lightning_sgd.report.run_report import report
from lightning_sgd.study._power_sgd import _PowerSGD

NUM_STEPS, NUM_PARAMS = 14, 4 * 8 + 8 + 8 + 1


def run(folder, strategy, *callbacks, ranks=2):
    logger = CSVLogger(folder / "log", name="", version="") if callbacks else False
    return Run(
        folder, strategy, ranks=ranks, callbacks=callbacks, logger=logger, log_every_n_steps=0
    )


def monitor(**settings):
    return CommunicationMonitor(**{"every_n_steps": 1, "max_overhead": None, **settings})


def logged(folder):
    """By key, the values in the order of steps."""
    rows = np.genfromtxt(folder / "log/metrics.csv", delimiter=",", names=True, deletechars="")
    # The first row is the look before the first step.
    return {key.removeprefix("comm/"): rows[key][1:] for key in rows.dtype.names if "/" in key}


class Losses(Regression):
    """Logs its loss, as users do."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.log("loss", loss)
        return loss


def rows_of(folder):
    """By key, the steps at which the file has values."""
    with (folder / "log/metrics.csv").open() as lines:
        rows = list(csv.DictReader(lines))
    keys = rows[0].keys() - {"step", "epoch"}
    return {key: [int(row["step"]) for row in rows if row[key]] for key in keys}


@pytest.mark.ranks
def test_a_loss_and_what_the_same_step_sent_stand_beside_each_other(tmp_path):
    logger = CSVLogger(tmp_path / "log", name="", version="")
    watch = monitor(every_n_steps=2)
    settings = {"callbacks": [watch], "logger": logger, "log_every_n_steps": 2}
    Run(tmp_path, LocalSGDStrategy(period=1, **FORK), Losses(sgd), **settings)
    found = rows_of(tmp_path)
    every_other = list(range(1, NUM_STEPS, 2))  # Lightning counts steps from 0
    assert found["loss"] == every_other
    assert found["comm/bytes_per_step"] == every_other, "by the strategy"
    assert found["comm/blocked_share"] == every_other, "by the monitor"
    assert found["comm/consensus_distance"] == [0, *every_other], "and before the first step"


@pytest.mark.ranks
@pytest.mark.parametrize(("every", "writer"), [(1, "the strategy"), (0, "the monitor")])
def test_each_key_is_logged_once_per_step(tmp_path, every, writer):
    logger = CSVLogger(tmp_path / "log", name="", version="")
    settings = {"callbacks": [monitor()], "logger": logger, "log_every_n_steps": every}
    result = Run(tmp_path, LocalSGDStrategy(period=1, **FORK), **settings)
    found = rows_of(tmp_path)
    assert len(found["comm/bytes_per_step"]) == NUM_STEPS, f"only {writer} logs them"
    assert len(found["communication/bytes_per_step"]) == NUM_STEPS
    last = result.ranks[0]["metrics"][-1]
    names = {key.removeprefix("comm/") for key in found if key.startswith("comm/")}
    names.discard("peak_bytes")  # of the strategy alone, and newer than the other spelling
    names -= {"work_seconds_per_step/rank_0", "work_seconds_per_step/rank_1"}  # newer, too
    assert names == {*COUNTS, "blocked_share", "consensus_distance"}
    assert {f"communication/{name}" for name in names} <= set(last) & set(found)
    assert last["communication/bytes_per_step"] == 4 * (NUM_PARAMS + 2)


def test_loggers_get_both_keys_and_reports_show_one(tmp_path):
    watching = monitor(every_n_steps=2)
    logger = CSVLogger(tmp_path, name="", version="")
    fitting = trainer(tmp_path, callbacks=[watching], logger=logger, log_every_n_steps=1)
    fitting.fit(Regression(sgd), loader(1))
    log = tmp_path / "metrics.csv"
    assert "communication/blocked_share" in log.read_text()
    # As in logs of the first release, one value exists only under its second key.
    log.write_text(log.read_text().replace("comm/consensus_distance", "other"))
    summary = io.StringIO()
    report(tmp_path, Console(file=summary, width=200))
    for text in (summary.getvalue(), (tmp_path / "report.html").read_text()):
        assert "comm/blocked_share" in text
        assert "communication/blocked_share" not in text
        assert "communication/consensus_distance" in text
    assert {axes.get_title("left").split("/")[0] for axes in watching.plot().axes} == {"comm"}


class TwoSteps(TwoOptimizers):
    """Steps both optimizers in every batch."""

    def training_step(self, batch, batch_idx):
        super().training_step(batch, 1)


@pytest.mark.ranks
def test_a_step_is_a_batch_however_many_optimizers_it_has(tmp_path):
    watch = monitor(every_n_steps=4)  # optimizer steps, two of which are a batch
    logger = CSVLogger(tmp_path / "log", name="", version="")
    settings = {"callbacks": [watch], "logger": logger, "log_every_n_steps": 0}
    Run(tmp_path, ddp(), TwoSteps(sgd), **settings)
    values = logged(tmp_path)
    assert len(values["bytes_per_step"]) == NUM_STEPS // 2
    np.testing.assert_allclose(values["bytes_per_step"], 4 * NUM_PARAMS)
    first, _ = (tmp_path / "log/communication.md").read_text().splitlines()[2:]
    assert first.startswith(f"| 0 | {NUM_STEPS} | {NUM_STEPS * 4 * NUM_PARAMS / 1e6:.4g} |")


@pytest.mark.ranks
@pytest.mark.parametrize("ranks", [2, 4])
def test_counts_of_local_sgd_are_those_of_the_rounds(tmp_path, ranks):
    # A round sends 2(n − 1) parts, an n-th each, of 49 parameters and a tag of two numbers.
    # Without the agreement on SIGTERM, for which ranks may wait in every batch.
    strategy = LocalSGDStrategy(period=3, sigterm_every_n_batches=0, **FORK)
    run(tmp_path, strategy, monitor(), ranks=ranks)
    values = logged(tmp_path)
    due = np.array([step % 3 == 0 for step in range(1, NUM_STEPS + 1)])
    parts = 2 * (ranks - 1)
    sent = due * parts * 4 * (NUM_PARAMS + 2) / ranks
    np.testing.assert_allclose(values["bytes_per_step"], sent)
    np.testing.assert_allclose(values["messages_per_step"], due * parts)
    assert ((values["blocked_seconds_per_step"] > 0) == due).all()
    assert (values["blocked_share"] <= 1).all()


@pytest.mark.ranks
def test_the_distance_is_that_of_the_weights(tmp_path):
    result = run(tmp_path, LocalSGDStrategy(period=3, **FORK), monitor())
    expected = []
    for weights in result.trace:
        models = torch.stack(weights).double().numpy()
        expected.append(np.sqrt(((models - models.mean(axis=0)) ** 2).sum(axis=1).mean()))
    found = logged(tmp_path)["consensus_distance"]
    np.testing.assert_allclose(found, expected, rtol=1e-6)
    assert (found[2::3] == 0).all(), "right after an average"
    assert (found[::3] > 0).all()


class Stops(Callback):
    def on_train_batch_end(self, trainer, *_):
        trainer.should_stop = trainer.global_step == 5


@pytest.mark.ranks
def test_the_distance_at_an_early_stop_is_that_before_the_final_average(tmp_path):
    result = run(tmp_path, LocalSGDStrategy(period=3, **FORK), monitor(every_n_steps=4), Stops())
    first, second = result.trace[-1]
    assert len(result.trace) == 5
    expected = float((first - second).norm()) / 2
    assert logged(tmp_path)["consensus_distance"][-1] == pytest.approx(expected, rel=1e-5)


@pytest.mark.ranks
def test_bytes_of_ddp_are_those_of_its_gradients_and_messages_are_not_known(tmp_path):
    run(tmp_path, ddp(), monitor())
    values = logged(tmp_path)
    np.testing.assert_allclose(values["bytes_per_step"], 4 * NUM_PARAMS)  # 2(n − 1)/n is 1
    assert np.isnan(values["messages_per_step"]).all()
    assert (values["blocked_seconds_per_step"] > 0).all()
    assert (values["blocked_share"] < 1).all()
    assert (values["consensus_distance"] == 0).all()
    assert "not known" in (tmp_path / "log/communication.md").read_text()


@pytest.mark.ranks
def test_nothing_is_lost_between_looks_and_the_distance_comes_as_often_as_asked(tmp_path):
    watch = monitor(every_n_steps=5, distance_every_n_looks=2)
    run(tmp_path, LocalSGDStrategy(period=3, **FORK), watch)
    values = logged(tmp_path)  # after steps 5, 10 and 14: rounds 3; 6, 9; 12
    sent = 4 * (NUM_PARAMS + 2)
    np.testing.assert_allclose(values["bytes_per_step"], [sent / 5, 2 * sent / 5, sent / 4])
    assert np.isnan(values["consensus_distance"]).tolist() == [True, False, True]
    first, second = (tmp_path / "log/communication.md").read_text().splitlines()[2:]
    assert first.startswith(f"| 0 | 14 | {4 * sent / 1e6:.4g} |")
    assert second.startswith("| 1 | 14 |")


@pytest.mark.ranks
def test_counts_are_complete_where_no_look_was_affordable(tmp_path):
    watch = monitor(every_n_steps=5, max_overhead=1e-9)
    run(tmp_path, LocalSGDStrategy(period=1, **FORK), watch)
    table = (tmp_path / "log/communication.md").read_text()
    # On two ranks a mean sends the buffer once; its first two elements tell rounds apart.
    size = 4 * (NUM_PARAMS + 2)
    row = f"| 0 | 14 | {14 * size / 1e6:.4g} | {size / 1e3:.4g} | 2 |"
    assert row in table


def own_hook(state, bucket):
    return default_hooks.fp16_compress_hook(state, bucket)


def power_sgd_state():
    return powerSGD_hook.PowerSGDState(None, 1, start_powerSGD_iter=2)


HOOKS = {
    "all-reduce": (default_hooks.allreduce_hook, lambda: None),
    "float16": (default_hooks.fp16_compress_hook, lambda: None),
    "PowerSGD": (powerSGD_hook.powerSGD_hook, power_sgd_state),
    "unknown": (own_hook, lambda: None),
}


@pytest.mark.ranks
@pytest.mark.parametrize("name", [*HOOKS, "of the study"])
def test_the_bytes_of_a_communication_hook_are_those_that_it_reduces(tmp_path, name):
    class Counts(Callback):
        def on_train_start(self, trainer, pl_module):
            if name in HOOKS:
                hook, state = HOOKS[name]
                trainer.strategy.model.register_comm_hook(state(), hook)
            self.source, self.reduced, all_reduce = find_source(trainer), 0, dist.all_reduce

            def counted(tensor, **kwargs):
                self.reduced += tensor.nbytes  # on two ranks, a ring sends as much
                return all_reduce(tensor, **kwargs)

            patch.setattr(dist, "all_reduce", counted)

        def on_after_backward(self, *_):
            self.source.after_backward()

    def work(rank):
        module, counts = Regression(sgd), Counts()
        module.net = torch.nn.Sequential(
            torch.nn.Linear(4, 32), torch.nn.Linear(32, 32), torch.nn.Linear(32, 1)
        )
        strategy = DDPStrategy() if name in HOOKS else _PowerSGD()
        settings = {"callbacks": [counts], "use_distributed_sampler": False}
        try:
            trainer(tmp_path, devices=2, strategy=strategy, **settings).fit(module, loader(2))
        finally:
            patch.undo()
        return counts.source.read().num_bytes, counts.reduced

    patch = pytest.MonkeyPatch()
    uncompressed = NUM_STEPS * 4 * (5 * 32 + 33 * 32 + 33)
    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert not outcome.error
        counted, reduced = outcome.result
        assert math.isnan(counted) if name == "unknown" else counted == reduced
        assert reduced == uncompressed if name == "all-reduce" else 0 < reduced <= uncompressed / 2


def test_what_a_strategy_hides_is_said(tmp_path):
    strategy = SimpleNamespace(model=torch.nn.Linear(1, 1))
    source = find_source(SimpleNamespace(world_size=2, strategy=strategy))
    assert "SimpleNamespace does not report its traffic" in source.description
    assert math.isnan(source.read().num_bytes)


def test_an_impossible_interval_is_refused():
    with pytest.raises(ValueError, match="`distance_every_n_looks` to be at least 0, got -1"):
        CommunicationMonitor(distance_every_n_looks=-1)


def test_arithmetic_by_hand():
    # Models 0 and 6 are 3 from their mean; one of three at 0, 0, 3: mean 1, squares 1, 1, 4.
    assert consensus_distance([9.0, 9.0]) == 3.0
    assert consensus_distance([1.0, 1.0, 4.0]) == pytest.approx(math.sqrt(2))
    assert blocked_share(Traffic(seconds=1.0), 4.0) == 0.25
    assert blocked_share(Traffic(), 0.0) == 0.0
    table = rank_table([(Traffic(math.nan, math.nan, math.nan, 3), 1.0)], ["a"])
    assert table.splitlines()[-1].count("not known") == 7
