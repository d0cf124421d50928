"""Findings of a run that ends with an exception or a signal, and warnings that are stored when they are found."""

from __future__ import annotations

import json
import math
import os
import pickle
import signal
import threading
import warnings
from dataclasses import asdict
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import LambdaCallback, OnExceptionCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import TorchCheckpointIO
from support.settings import SETTINGS
from support.training import trainer
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from lightning_sgd import (
    ByzantineMonitor,
    ByzantineStrategy,
    CriticalBatchSizeMonitor,
    Finding,
    HardSampleMonitor,
    NonFinite,
    RankMonitor,
    TailIndexMonitor,
)
from lightning_sgd._run import failure
from lightning_sgd._run.rank_findings import leave_findings
from lightning_sgd.report import report
from lightning_sgd.report.findings import read_findings

BATCH, NUM_BATCHES, POISONED = 8, 40, 211
NAN_STEP = POISONED // BATCH
# Lightning says this of every run with OnExceptionCheckpoint.
pytestmark = pytest.mark.filterwarnings("ignore:.*(was called without a model|no last checkpoint)")


class Model(LightningModule):
    """Raises in ``training_step`` if the loss is not finite and it is ``strict``."""

    def __init__(self, strict=False):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3))
        self.strict, self.num_calls = strict, 0

    def training_step(self, batch):
        self.num_calls += 1
        loss = functional.cross_entropy(self.net(batch[0]), batch[1])
        if self.strict and not loss.isfinite():
            raise FloatingPointError("the loss is NaN")
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


class StopOnNaN(Callback):
    def on_train_batch_end(self, trainer, module, outputs, *_):
        if not outputs["loss"].isfinite():
            raise FloatingPointError("the loss is NaN")


class At(Callback):
    def __init__(self, step, action):
        self.step, self.action = step, action

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.step:
            self.action()


def raising(error):
    def action(*_, **__):
        raise error

    return action


def loader(poisoned=None):
    x = torch.randn(BATCH * NUM_BATCHES, 8, generator=torch.Generator().manual_seed(0))
    y = x[:, :3].argmax(1)
    if poisoned is not None:
        x[poisoned, 0] = math.nan
    return DataLoader(TensorDataset(x, y), BATCH)


def logging_trainer(folder, *callbacks, **settings):
    logger = CSVLogger(folder, name="", version="")
    saves = any(isinstance(each, OnExceptionCheckpoint) for each in callbacks)
    settings = {"max_epochs": 4, "log_every_n_steps": 10, "enable_checkpointing": saves} | settings
    return trainer(folder, callbacks=list(callbacks), logger=logger, **settings)


def stored(folder):
    return json.loads((folder / "findings.json").read_text())


def codes(plugin):
    return [each.code for each in plugin.findings]


def rank_monitor():
    return RankMonitor(min_side=2, every_n_steps=5, max_overhead=None)


@pytest.mark.parametrize("where", ["step", "earlier callback", "later callback", "backward"])
def test_the_sample_is_named_wherever_the_users_code_raises(tmp_path, caplog, where):
    monitor = HardSampleMonitor()
    callbacks = {
        "earlier callback": [StopOnNaN(), monitor],
        "later callback": [monitor, StopOnNaN()],
    }
    run = logging_trainer(tmp_path, *callbacks.get(where, [monitor]))
    module = Model(strict=where == "step")
    if where == "backward":
        module.on_before_backward = lambda x: x.isfinite() or raising(FloatingPointError)()
    with pytest.raises(FloatingPointError), caplog.at_level("INFO"):
        run.fit(module, loader(POISONED))
    finding = monitor.findings[0]
    assert (finding.severity, finding.code) == ("warning", "non_finite_loss")
    assert (finding.values["indices"], finding.values["batch"]) == ([POISONED], NAN_STEP)
    assert stored(tmp_path)["findings"]["HardSampleMonitor"][0] == asdict(finding)
    assert f"warning: the loss is not finite at index {POISONED}" in caplog.text
    assert module.num_calls == NAN_STEP + 1
    assert not list(tmp_path.glob("*.png"))


def test_the_batch_that_has_raised_stays_out_of_the_checkpoint(tmp_path):
    monitor, saving = HardSampleMonitor(), OnExceptionCheckpoint(tmp_path)
    with pytest.raises(FloatingPointError):
        logging_trainer(tmp_path, monitor, saving).fit(Model(strict=True), loader(POISONED))
    table = torch.load(saving.ckpt_path)["callbacks"][monitor.state_key]["table"]
    assert table["counts"].tolist() == [index < NAN_STEP * BATCH for index in range(320)]


def test_no_monitor_clears_or_advises_a_run_that_has_diverged_since_it_measured(tmp_path):
    settings = {"every_n_steps": 20, "max_overhead": None}
    monitors = (
        RankMonitor(min_side=2, **settings),
        CriticalBatchSizeMonitor(**settings),
        TailIndexMonitor(**settings),
    )
    with pytest.raises(FloatingPointError):
        logging_trainer(tmp_path, *monitors, StopOnNaN()).fit(Model(), loader(POISONED))
    assert list(map(codes, monitors)) == [["diverged"]] * 3
    assert monitors[2].findings[0].values == {"step": NAN_STEP, "has_grown": False}


@pytest.mark.parametrize(
    ("action", "raised", "sentence"),
    [
        (raising(ValueError), ValueError, "it failed with ValueError at step 30."),
        (raising(KeyboardInterrupt), SystemExit, "interrupted by KeyboardInterrupt at step 30."),
        (
            lambda: os.kill(os.getpid(), signal.SIGTERM),
            SystemExit,
            "interrupted by SIGTERMException at step 30.",
        ),
    ],
    ids=["exception", "Ctrl-C", "SIGTERM"],
)
def test_findings_follow_the_checkpoint_and_the_report_says_how_the_run_ended(
    tmp_path, capsys, action, raised, sentence
):
    monitor, before_saving = rank_monitor(), []
    watcher = LambdaCallback(on_save_checkpoint=lambda *_: before_saving.append(monitor.findings))
    run = logging_trainer(
        tmp_path, monitor, At(30, action), watcher, OnExceptionCheckpoint(tmp_path)
    )
    handler = signal.getsignal(signal.SIGINT)
    try:
        with pytest.raises(raised):
            run.fit(Model(), loader())
    finally:  # Lightning ignores Ctrl-C from then on
        signal.signal(signal.SIGINT, handler)
    assert before_saving == [()]
    assert codes(monitor) == ["no_collapse"]
    report(tmp_path)
    assert sentence in capsys.readouterr().out
    assert sentence in (tmp_path / "report.html").read_text("utf-8")


def test_a_checkpoint_that_fails_does_not_cost_the_findings(tmp_path):
    io = TorchCheckpointIO()
    io.save_checkpoint = raising(OSError("the disk is full"))
    monitor = rank_monitor()
    callbacks = monitor, At(30, raising(ValueError)), OnExceptionCheckpoint(tmp_path)
    with pytest.raises(OSError, match="the disk is full"):
        logging_trainer(tmp_path, *callbacks, plugins=io).fit(Model(), loader())
    assert codes(monitor) == ["no_collapse"]
    assert stored(tmp_path)["run"]["error"] == "ValueError"


@pytest.mark.parametrize("filter_action", ["always", "error"])
def test_findings_that_fail_leave_the_error_and_the_other_findings(
    tmp_path, monkeypatch, filter_action
):
    monkeypatch.setattr(HardSampleMonitor, "compute_findings", raising(KeyError("ours")))
    error, monitor = ValueError("theirs"), rank_monitor()
    run = logging_trainer(tmp_path, HardSampleMonitor(), monitor, At(30, raising(error)))
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings(filter_action, ".* has no closing findings")
        with pytest.raises(ValueError, match="theirs") as raised:
            run.fit(Model(), loader())
    assert (raised.value, error.__context__) == (error, None)
    assert len(caught) == (filter_action == "always")
    assert codes(monitor) == ["no_collapse"]


def test_samples_are_loaded_in_the_main_thread_until_the_deadline(tmp_path, monkeypatch, caplog):
    loaded_in = []  # each sample takes a second of a simulated clock

    class Slow(TensorDataset):
        def __getitem__(self, index):
            loaded_in.append(threading.current_thread())
            torch.rand(())
            return super().__getitem__(index)

    x, y = loader().dataset.tensors
    data = DataLoader(Slow(x * math.nan, y), 32)
    monkeypatch.setattr(failure, "time", SimpleNamespace(monotonic=lambda: len(loaded_in)))
    states = []
    noting = LambdaCallback(on_exception=lambda *_: states.append(torch.get_rng_state()))
    monitor, threads = HardSampleMonitor(), set(threading.enumerate())
    with pytest.raises(FloatingPointError), caplog.at_level("INFO"):
        logging_trainer(tmp_path, monitor, noting).fit(Model(strict=True), data)
    assert loaded_in == [threading.main_thread()] * (32 + 10)
    assert torch.equal(torch.get_rng_state(), *states)
    assert set(threading.enumerate()) <= threads
    assert codes(monitor) == ["non_finite_loss"]
    assert "the findings are incomplete" in caplog.text


def test_a_device_that_does_not_respond_is_not_read(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(failure, "MAX_SECONDS", 0.01)
    monkeypatch.setattr(torch.cpu.Event, "query", lambda _: False)
    monkeypatch.setattr(RankMonitor, "_findings_so_far", lambda *_: pytest.fail("it would block"))
    run = logging_trainer(tmp_path, rank_monitor(), At(3, raising(ValueError("theirs"))))
    with pytest.raises(ValueError, match="theirs"), caplog.at_level("INFO"):
        run.fit(Model(), loader())
    assert "the findings are incomplete" in caplog.text
    assert stored(tmp_path)["run"]["status"] == "failed"


def test_a_handler_of_sigterm_that_raises_does_not_cost_the_findings(tmp_path, monkeypatch):
    """The launcher sends the signal when another rank has exited, and Lightning's handler then fails to reach it."""
    make, calls = RankMonitor._findings_so_far, []

    def handler(*_):
        calls.append(codes(monitor))
        raise RuntimeError("Connection closed by peer")

    def make_after_signal(*args):
        signal.raise_signal(signal.SIGTERM)
        return make(*args)

    monkeypatch.setattr(RankMonitor, "_findings_so_far", make_after_signal)
    monitor, before = rank_monitor(), signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(ValueError, match="theirs"):
            logging_trainer(tmp_path, monitor, At(30, raising(ValueError("theirs")))).fit(
                Model(), loader()
            )
    finally:
        signal.signal(signal.SIGTERM, before)
    assert calls == [["no_collapse"]]


@pytest.mark.parametrize(
    "hook", ["on_fit_start", "on_train_start", "on_train_end", "on_fit_end", "teardown"]
)
def test_the_run_is_marked_before_the_first_exception_hook(tmp_path, hook):
    seen = []
    first = LambdaCallback(on_exception=lambda *_: seen.append(stored(tmp_path)["run"]))
    failing = LambdaCallback(**{hook: raising(ValueError("theirs"))})
    run = logging_trainer(tmp_path, first, HardSampleMonitor(), failing, max_epochs=1)
    with pytest.raises(ValueError, match="theirs"):
        run.fit(Model(), loader())
    assert seen == [stored(tmp_path)["run"]]
    assert (seen[0]["status"], seen[0]["error"]) == ("failed", "ValueError")


@pytest.mark.parametrize("place", [0, 2], ids=["before ours", "after ours"])
def test_an_exception_hook_that_raises_leaves_the_findings_and_no_patch(tmp_path, place):
    monitors = [rank_monitor(), HardSampleMonitor()]
    callbacks = [*monitors, At(30, raising(ValueError("theirs")))]
    callbacks.insert(place, LambdaCallback(on_exception=raising(ConnectionError("no mail"))))
    run = logging_trainer(tmp_path, *callbacks, strategy=lightning_sgd.LocalSGDStrategy())
    handler = signal.getsignal(signal.SIGTERM)
    try:
        with pytest.raises(ConnectionError, match="no mail"):
            run.fit(Model(), loader())
    finally:  # Lightning has skipped its teardown
        signal.signal(signal.SIGTERM, handler)
    assert stored(tmp_path)["run"]["error"] == "ValueError"
    assert list(map(codes, monitors)) == [["no_collapse"], ["run_too_short"]]
    for owner in (run, run.strategy, run.fit_loop, run.profiler):
        assert not [name for name in vars(owner) if callable(getattr(type(owner), name, None))]


def test_a_test_that_fails_inside_a_hook_which_catches_that_is_no_failure(tmp_path):
    def test(trainer, module):
        module.test_step = raising(ValueError("theirs"))
        with pytest.raises(ValueError, match="theirs"):
            trainer.test(module, loader())

    nested = LambdaCallback(on_fit_end=test)
    logging_trainer(tmp_path, HardSampleMonitor(), nested, max_epochs=1).fit(Model(), loader())
    assert stored(tmp_path)["run"]["status"] == "finished"


def test_a_subclass_adds_its_finding_to_those_of_a_failed_run(tmp_path):
    class Own(RankMonitor):
        def compute_findings(self, trainer, pl_module):
            own = Finding(severity="info", code="mine", summary="it is mine.")
            return [*super().compute_findings(trainer, pl_module), own]

    monitor = Own(min_side=2, every_n_steps=5, max_overhead=None)
    with pytest.raises(ValueError, match="theirs"):
        logging_trainer(tmp_path, monitor, At(30, raising(ValueError("theirs")))).fit(
            Model(), loader()
        )
    assert codes(monitor) == ["mine", "no_collapse"]


def test_an_error_in_the_first_step_has_no_lines_above_it(tmp_path):
    monitors, module = [rank_monitor(), HardSampleMonitor(), TailIndexMonitor()], Model()
    module.net[2] = nn.Linear(9, 3)
    with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
        logging_trainer(tmp_path, *monitors).fit(module, loader())
    assert [each.findings for each in monitors] == [()] * 3
    assert stored(tmp_path)["run"]["status"] == "failed"


@pytest.mark.parametrize(
    "name", ["LocalSGDStrategy", "StochasticSignStrategy", "PrioritySampling", "TailAveraging"]
)
def test_plugins_that_train_have_findings_too(tmp_path, name):
    plugin = getattr(lightning_sgd, name)(**SETTINGS.get(name, {}))
    is_strategy = name.endswith("Strategy")
    callbacks = [At(150, raising(ValueError("theirs"))), *([] if is_strategy else [plugin])]
    run = logging_trainer(tmp_path, *callbacks, strategy=plugin if is_strategy else "auto")
    with pytest.raises(ValueError, match="theirs"):
        run.fit(Model(), DataLoader(loader().dataset, BATCH, shuffle=True))
    assert plugin.findings
    assert stored(tmp_path)["findings"][name] == list(map(asdict, plugin.findings))


def test_a_second_fit_of_the_trainer_replaces_the_failure(tmp_path):
    stop = At(30, raising(ValueError("theirs")))
    run = logging_trainer(tmp_path, RankMonitor(min_side=2, save_figure=False), stop, max_epochs=1)
    with pytest.raises(ValueError, match="theirs"):
        run.fit(module := Model(), loader())
    (tmp_path / "findings_rank_1.json").write_text("{}")
    stop.step = None
    run.fit(module, loader())
    assert stored(tmp_path)["run"]["status"] == "finished"
    assert "error" not in stored(tmp_path)["run"]
    assert not (tmp_path / "findings_rank_1.json").exists()


def test_the_trainer_can_be_pickled_as_for_spawned_loader_workers(tmp_path):
    pickled = []

    def pickle_trainer():
        stop.action = None
        pickled.append(pickle.loads(pickle.dumps(run)))

    stop = At(1, pickle_trainer)
    run = trainer(tmp_path, callbacks=[lightning_sgd.CommunicationMonitor(), stop], max_epochs=1)
    run.fit(Model(), loader())
    assert pickled[0].global_step == 1


# Warnings while the run continues.


def test_each_warning_is_issued_once_and_stored_at_once(tmp_path, tmp_path_factory, capsys):
    settings = {"every_n_steps": 5, "max_overhead": None, "save_figure": False}
    monitors = (
        RankMonitor(min_side=2, **settings),
        TailIndexMonitor(**settings),
        CriticalBatchSizeMonitor(**settings),
        HardSampleMonitor(save_figure=False),
    )
    killed = tmp_path_factory.mktemp("killed")
    copy = At(45, lambda: (killed / "findings.json").write_text(json.dumps(stored(tmp_path))))
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", ".* found that")
        logging_trainer(tmp_path, *monitors, copy).fit(Model(), loader(POISONED))
    names = [type(each).__name__ for each in monitors]
    assert sorted(str(each.message).split()[0] for each in caught) == sorted(names)
    found = [[x["code"] for x in stored(killed)["findings"][name]] for name in names]
    assert found == [["diverged"]] * 3 + [["non_finite_loss"]] == list(map(codes, monitors))

    report(killed)
    printed = capsys.readouterr().out
    assert "The run has not finished: it is still running, or it was killed." in printed
    assert f"HardSampleMonitor: warning: the loss is not finite at index {POISONED}" in printed
    report(tmp_path)
    assert "has not finished" not in capsys.readouterr().out


def test_a_collapse_is_stored_at_once(tmp_path):
    module, seen = Model(), []
    kill_units = At(12, lambda: module.net[0].bias.data.sub_(1e3))
    look = At(16, lambda: seen.extend(stored(tmp_path)["findings"]["RankMonitor"]))
    monitor = RankMonitor(min_side=2, every_n_steps=5, max_overhead=None, save_figure=False)
    data = DataLoader(loader().dataset, 32)
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", ".*all units are dead by step 15")
        logging_trainer(tmp_path, monitor, kill_units, look).fit(module, data)
    assert ([each["code"] for each in seen], len(caught)) == (["dead_units"], 1)


def test_a_faulty_worker_is_stored_at_once(tmp_path):
    strategy = ByzantineStrategy(
        "filter", 1, workers="micro_batch", attack=NonFinite(), byzantine_ranks=[2]
    )
    seen = {}
    look = At(10, lambda: seen.update(stored(tmp_path)["findings"]))
    callbacks = ByzantineMonitor(horizon=5), look
    run = logging_trainer(tmp_path, *callbacks, strategy=strategy, accumulate_grad_batches=5)
    with pytest.warns(UserWarning, match="micro-batch 2"):
        run.fit(Model(), loader())
    found = [(each["code"], each["values"]) for entries in seen.values() for each in entries]
    assert found == [("faulty_workers", {"workers": [2]})] * 2


def test_the_report_keeps_the_origin_of_a_nan_among_the_files_of_the_ranks(tmp_path, capsys):
    def of_rank(rank, code, batch):
        values = {"rank": rank, "batch": batch}
        finding = Finding(severity="warning", code=code, summary="x", action="y", values=values)
        leave_findings(tmp_path, rank, {"HardSampleMonitor": [finding]})

    def ranks():
        return [x.finding.values["rank"] for x in read_findings(tmp_path).in_order()]

    of_rank(1, "diverged", 11)
    of_rank(2, "diverged", 10)
    assert ranks() == [2]
    of_rank(3, "non_finite_loss", 10)
    of_rank(4, "non_finite_loss", 12)
    (tmp_path / "findings_rank_5.json").write_text("{")
    assert ranks() == [3, 4]
    (tmp_path / "findings.json").write_text("{}")
    report(tmp_path)
    printed = capsys.readouterr().out
    assert "findings_rank_5.json is empty or malformed" in printed
    assert "findings.json is empty or malformed" in printed


@pytest.mark.parametrize(("run", "is_unfinished"), [({}, True), ({"ended": "2027"}, False)])
def test_a_run_of_an_earlier_release_has_finished_if_it_has_an_end(tmp_path, run, is_unfinished):
    (tmp_path / "findings.json").write_text(json.dumps({"run": {"started": "2027", **run}}))
    assert bool(read_findings(tmp_path).describe_unfinished()) == is_unfinished
