"""A user's subclass of ``Monitor`` gets what the guide promises; the guide's own example is the subject."""

from __future__ import annotations

import csv
import json
import math
import re
import sys
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
import yaml
from lightning.pytorch.callbacks import LambdaCallback
from support import callback_checks as checks
from support import callback_interruptions as interruptions
from support.descent import Descent, Numbers
from support.training import trainer
from torch.multiprocessing import ProcessRaisedException

import lightning_sgd
from lightning_sgd import Monitor
from lightning_sgd._tensors.no_collectives import NoCollectives
from lightning_sgd.cli import main
from lightning_sgd.report.findings import read_findings
from lightning_sgd.report.sections import sections
from lightning_sgd.report.sources import read_run

GUIDE = (Path(__file__).parents[2] / "docs/monitors.md").read_text(encoding="utf-8")
SOURCE, CONFIG = re.findall(
    r"```\w+\n(.*?)```", GUIDE.partition("## Writing a monitor")[2], re.DOTALL
)[:2]
exec(SOURCE)
make = partial(globals()["WeightNormMonitor"], every_n_steps=1, max_overhead=None)
KEY = "weights/norm"
SUBJECT = checks.Subject(make, (KEY,), other_settings={"every_n_steps": 2})


class Climb(Descent):
    """SGD raises the only weight from 1, by ``slope`` times one more than the rank in each step."""

    def __init__(self, slope: float = 1.0):
        super().__init__()
        self.slope = slope
        torch.nn.init.ones_(self.w)

    def training_step(self, batch, batch_idx):
        return -self.w.sum() * self.slope * (1 + self.global_rank)

    def validation_step(self, batch, batch_idx):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def fit(folder, *callbacks, num_epochs=2, slope=1.0, ckpt_path=None, **settings):
    """Take three steps per epoch."""
    run = trainer(folder, callbacks=list(callbacks), max_epochs=num_epochs, **settings)
    run.fit(Climb(slope), Numbers(), ckpt_path=ckpt_path)
    return run


def returning(values, findings=()):
    class Mine(Monitor):
        def measure(self, trainer, pl_module):
            return values

        def compute_findings(self, trainer, pl_module):
            return findings

    return Mine()


def test_the_public_members_are_few():
    inherited = dir(lightning_sgd.RandomStates.__base__)
    own = {name for name in dir(make()) if not name.startswith("_")}.difference(inherited)
    for_subclasses = {"measure", "compute_findings", "reset", "metric_keys"}
    for_checks = {"idle_reason", "steps_between_measurements"}
    assert own == {"findings", "measurements", "plot"} | for_subclasses | for_checks


def test_at_most_four_of_our_classes_lie_under_a_monitor():
    kinds = [getattr(lightning_sgd, x) for x in lightning_sgd.__all__ if x.endswith("Monitor")]
    depths = {
        sum(x.__module__.startswith("lightning_sgd.") for x in kind.__mro__) for kind in kinds
    }
    assert depths == {2, 3, 4}


@pytest.mark.parametrize(
    ("slope", "code"),
    [(1.5, "bounded_weights"), (2.0, "growing_weights"), (math.nan, "growing_weights")],
)
def test_it_judges_the_measurements(slope, code, tmp_path):
    fit(tmp_path, monitor := make(), slope=slope)
    expected = {step: 1 + step * slope if step else 1 for step in range(7)}
    assert monitor.measurements == {KEY: pytest.approx(expected, nan_ok=True)}
    assert [each.code for each in monitor.findings] == [code]


def test_the_measurements_survive_a_resume_and_not_a_new_fit(tmp_path):
    fit(tmp_path, make(), num_epochs=1).save_checkpoint(tmp_path / "last.ckpt")
    monitor = make()
    fit(tmp_path, monitor, slope=3.0, ckpt_path=tmp_path / "last.ckpt")
    assert list(monitor.measurements[KEY].values()) == [1, 2, 3, 4, 7, 10, 13]
    assert monitor.plot().axes[0].lines[0].get_xdata().tolist() == list(range(7))
    fit(tmp_path, monitor, num_epochs=1, slope=0.5)
    assert monitor.measurements == {KEY: {0: 1, 1: 1.5, 2: 2, 3: 2.5}}


def test_one_method_is_enough(tmp_path, caplog):
    class Mine(Monitor):
        def measure(self, trainer, pl_module):
            return {"w": pl_module.w, "epoch/done": np.int64(trainer.current_epoch)}

    run = fit(tmp_path, monitor := Mine(max_overhead=None), num_epochs=4)
    assert monitor.measurements["w"] == {0: 1, 3: 4, 6: 7, 9: 10, 12: 13}
    assert run.callback_metrics["w"] == 13
    assert monitor.findings[0].values == {"w": 13, "epoch/done": 3}
    assert "Mine: measures w and 1 more." in caplog.messages
    assert "Mine: the last values were w = 13, epoch/done = 3." in caplog.messages


def test_no_findings_print_nothing(tmp_path, caplog):
    fit(tmp_path, monitor := returning({"a": 1}))
    assert monitor.findings == ()
    assert [line for line in caplog.messages if line.startswith("Mine")] == ["Mine: measures a."]


def test_it_reports_after_an_exception(tmp_path):
    def fail(*_):
        raise KeyError("theirs")

    with pytest.raises(KeyError, match="theirs"):
        fit(tmp_path, monitor := make(), LambdaCallback(on_train_epoch_end=fail), slope=5.0)
    assert monitor.findings[0].summary.endswith("from 1 to 16.")


def test_a_constructor_must_call_that_of_the_base(tmp_path):
    forgetful = type("Mine", (make.func,), {"__init__": lambda self: None})
    with pytest.raises(RuntimeError, match=r"Mine is not initialized. Call `super\(\).__init__"):
        fit(tmp_path, forgetful())


def test_a_subclass_must_measure():
    with pytest.raises(TypeError, match=r"abstract.*measure"):
        type("Mine", (Monitor,), {})()


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (None, "`Mine.measure.*a dictionary with strings as keys, got None"),
        ({0: 1.0}, "strings as keys"),
        ({"a": torch.ones(3)}, r"\['a'\].*one element, got Tensor of shape \(3,\)"),
        ({"a": "1.5"}, "got '1.5'"),
    ],
)
def test_a_bad_measurement_is_rejected_before_the_first_step(values, message, tmp_path):
    steps = LambdaCallback(on_train_batch_start=lambda *_: pytest.fail("it has trained"))
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, returning(values), steps)


@pytest.mark.parametrize("findings", [None, "all is well.", ["all is well."]])
def test_bad_findings_are_rejected(findings, tmp_path):
    with (
        pytest.raises(ValueError, match=r"`Mine.compute_findings.*a list of `Finding`"),
        pytest.warns(UserWarning, match="Mine has no closing findings"),
    ):
        fit(tmp_path, returning({"a": 1}, findings))


@pytest.mark.parametrize(
    "communicate",
    [dist.barrier, lambda: dist.all_reduce(torch.ones(1)), lambda: dist.all_gather_object([0], 1)],
)
def test_a_collective_raises_instead_of_waiting(communicate):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with NoCollectives("alone"):
            assert torch.ones(2).sum() == 2
            with pytest.raises(RuntimeError, match="alone"):
                communicate()
    finally:
        dist.destroy_process_group()


@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.drill
def test_findings_that_communicate_do_not_hold_back_an_exception(tmp_path):
    class Mine(make.func):
        def compute_findings(self, trainer, pl_module):
            trainer.strategy.barrier()

    def fail(run, _):
        if run.is_global_zero:
            raise KeyError("theirs")
        time.sleep(1000)  # until the parent ends it, after rank 0

    callbacks = Mine(), LambdaCallback(on_train_epoch_end=fail)
    with pytest.raises(ProcessRaisedException, match="theirs"):
        fit(tmp_path, *callbacks, devices=2, strategy="ddp_fork")


@pytest.mark.ranks
def test_it_runs_from_yaml_on_two_ranks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = "lightning-sgd fit --config run.yaml --config monitor.yaml"
    monkeypatch.setattr(sys, "argv", command.split())
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("JSONARGPARSE_DEPRECATION_WARNINGS", "off")
    Path("my_monitors.py").write_text(SOURCE)
    Path("monitor.yaml").write_text(CONFIG)
    local_sgd = {"period": 4, "start_method": "fork", "drift_correction": False}
    settings = {
        "accelerator": "cpu",
        "devices": 2,
        "strategy": {"class_path": "LocalSGDStrategy", "init_args": local_sgd},
        "logger": {"class_path": "CSVLogger", "init_args": {"save_dir": ".", "version": "run"}},
        "max_steps": 50,
        "log_every_n_steps": 1,
        "enable_progress_bar": False,
    }
    run = {"model": f"{__name__}.Climb", "data": "support.descent.Numbers", "trainer": settings}
    Path("run.yaml").write_text(yaml.safe_dump({"seed_everything": 0, **run}))
    main()

    folder = tmp_path / "lightning_logs/run"
    with (folder / "metrics.csv").open() as file:
        logged = {int(row["step"]): float(row[KEY]) for row in csv.DictReader(file) if row[KEY]}
    # The ranks climb by 1 and 2. The final measurement is of their mean, two steps after the last round.
    assert (logged[0], logged[49]) == (1, 1 + 1.5 * 50)
    (finding,) = json.loads((folder / "findings.json").read_text())["findings"]["WeightNormMonitor"]
    assert (finding["severity"], finding["code"]) == ("warning", "growing_weights")
    found = {
        each.plugin: each for each in sections(read_run(folder).metrics, read_findings(folder))
    }
    assert list(found["WeightNormMonitor"].metrics) == [KEY]


# The resumed run keeps its files apart on purpose.
@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
@pytest.mark.parametrize(
    "check",
    [
        checks.check_training_is_unchanged,
        checks.check_metric_keys,
        checks.check_lines,
        checks.check_two_instances,
        interruptions.check_failure_inside,
        interruptions.check_copies,
        interruptions.check_resume,
        pytest.param(checks.check_two_ranks, marks=[pytest.mark.ranks, pytest.mark.full_matrix]),
    ],
)
def test_it_passes_the_conformance_checks(check, tmp_path):
    check(SUBJECT, tmp_path)
