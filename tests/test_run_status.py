"""Each ``fit`` has a status and findings of its own, also without a callback, and when no step is left."""

from __future__ import annotations

import json
import os
import re
import sys
from collections import OrderedDict
from contextlib import nullcontext
from dataclasses import asdict
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.tuner import Tuner
from support import pickled_plugins
from support.training import Regression, batches, trainer
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    Finding,
    GrowNet,
    HardSampleMonitor,
    LocalSGDStrategy,
    RankMonitor,
    TableDataModule,
    TailAveraging,
)
from lightning_sgd._inputs.validation import expect, warn_no_effect

sgd = partial(torch.optim.SGD, lr=0.05)
rank = partial(RankMonitor, min_side=1, max_overhead=None, save_figure=False)
pytestmark = pytest.mark.filterwarnings(
    "ignore:Experiment logs directory", "ignore:Checkpoint directory", "ignore:.* found that"
)


def logging_trainer(folder, *callbacks, **settings):
    logger = CSVLogger(folder, name="", version="")
    saves = any(isinstance(each, ModelCheckpoint) for each in callbacks)
    settings = {"log_every_n_steps": 1, "enable_checkpointing": saves} | settings
    return trainer(folder, callbacks=list(callbacks), logger=logger, **settings)


def stored(folder):
    return json.loads((folder / "findings.json").read_text("utf-8"))


@pytest.mark.filterwarnings("ignore:.*Skipping val loop")
@pytest.mark.parametrize("speaker", ["GrowNet", "TableDataModule"])
@pytest.mark.parametrize("status", ["finished", "failed"])
def test_a_run_without_a_callback_of_ours_has_an_end(tmp_path, speaker, status):
    (tmp_path / "table.csv").write_text("x,y\n" + "".join(f"{k},{k / 7}\n" for k in range(40)))
    table = TableDataModule(str(tmp_path / "table.csv"), target="y")
    if speaker == "GrowNet":
        table.setup("fit")
        module = GrowNet(table.num_features, table.loss, table.num_outputs, num_learners=1)
        data = {"train_dataloaders": table.train_dataloader()}
    else:
        module = Regression(sgd)
        module.training_step = lambda *_: module.net[0].weight.sum()
        data = {"datamodule": table}
    seen = []

    def look(*_):
        seen.append(stored(tmp_path)["run"]["status"])
        if status == "failed":
            raise FloatingPointError

    run = logging_trainer(tmp_path, LambdaCallback(on_train_epoch_end=look), limit_val_batches=0)
    with pytest.raises(FloatingPointError) if status == "failed" else nullcontext():
        run.fit(module, **data)
    record = stored(tmp_path)
    assert (set(seen), record["run"]["status"]) == ({"running"}, status)
    assert list(record["plugins"]) == [speaker]


def test_a_second_fit_of_a_trainer_has_only_its_own_plugins(tmp_path):
    run, module = logging_trainer(tmp_path, rank()), Regression(sgd)
    run.fit(module, batches())
    run.callbacks = [TailAveraging()]
    run.fit_loop.max_epochs += 1
    run.fit(module, batches())
    assert list(stored(tmp_path)["findings"]) == ["TailAveraging"]
    assert list(stored(tmp_path / "earlier_1")["findings"]) == ["RankMonitor"]


def test_a_tuner_leaves_no_record(tmp_path):
    run, module = logging_trainer(tmp_path, strategy=LocalSGDStrategy()), Regression(sgd)
    Tuner(run).lr_find(module, batches(), num_training=3, update_attr=False)
    assert not (tmp_path / "findings.json").exists()
    run.fit(module, batches())
    assert stored(tmp_path)["run"]["status"] == "finished"
    assert not (tmp_path / "earlier_1").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="other systems reject such a name")
def test_the_name_of_the_folder_need_not_be_utf_8(tmp_path):
    folder = tmp_path / os.fsdecode(b"caf\xe9")
    logging_trainer(folder, HardSampleMonitor()).fit(Regression(sgd), batches())
    record = stored(folder)
    assert record["run"]["status"] == "finished"
    assert str(folder / "hard_samples.csv") in record["plugins"]["HardSampleMonitor"]["end"]


# Resuming a run that has finished.


def fit_case(case, folder, checkpoint=None):
    torch.manual_seed(0)
    module = pickled_plugins.MODULES.get(case, pickled_plugins.Classifier)()
    x = torch.rand(96, 8)
    if case == "HardSampleMonitor":
        x[-1] = torch.nan
    data = DataLoader(TensorDataset(x, x[:, :4].argmax(1)), 8)
    plugin = pickled_plugins.build(case)
    saving = ModelCheckpoint(checkpoint.parent if checkpoint else folder, save_last=True)
    run = logging_trainer(folder, plugin, saving, max_epochs=3, limit_val_batches=1)
    run.fit(module, data, data, ckpt_path=checkpoint)
    return plugin


@pytest.mark.parametrize(
    ("case", "code"),
    [
        ("RankMonitor.collapsed", "feature_collapse"),
        ("TailIndexMonitor.zeros", "zero_gradients"),
        ("HardSampleMonitor", "non_finite_loss"),
        ("BatchSizeDoubling", "result"),
        ("TailAveraging", "result"),
        ("TrajectoryRegularization", "result"),
    ],
)
def test_resuming_a_finished_run_gives_its_findings_again(tmp_path, case, code):
    first = fit_case(case, tmp_path / "first")
    resumed = fit_case(case, tmp_path / "second", tmp_path / "first/last.ckpt")
    assert first.findings[0].code == code
    assert resumed.findings == first.findings
    record = stored(tmp_path / "second")
    assert record["run"]["status"] == "finished"
    assert record["findings"] == stored(tmp_path / "first")["findings"]
    assert not (tmp_path / "second/metrics.csv").exists()


@pytest.mark.parametrize("status", ["finished", "running"])
def test_the_folder_of_a_finished_run_stays_unless_it_was_killed_at_the_end(tmp_path, status):
    fit_case("HardSampleMonitor", tmp_path)
    file = tmp_path / "findings.json"
    file.write_text(content := file.read_text().replace('"finished"', f'"{status}"') + " ")
    fit_case("HardSampleMonitor", tmp_path, tmp_path / "last.ckpt")
    assert stored(tmp_path)["run"]["status"] == "finished"
    assert (file.read_text() == content) == (status == "finished")
    assert (tmp_path / "earlier_1").exists() == (status == "running")


def test_a_checkpoint_keeps_a_warning_that_the_state_of_a_strategy_lacks(tmp_path):
    warning = Finding(severity="warning", code="same_data", summary="so.", action="Split them.")
    warn = LambdaCallback(
        on_train_epoch_start=lambda run, _: run.strategy._reporter.warn_now(run, warning)
    )
    for folder, checkpoint in (tmp_path, None), (tmp_path / "again", tmp_path / "last.ckpt"):
        saving = ModelCheckpoint(tmp_path, save_last=True)
        run = logging_trainer(folder, warn, saving, strategy=LocalSGDStrategy())
        run.fit(Regression(sgd), batches(), ckpt_path=checkpoint)
    assert run.strategy.findings[0] == warning
    assert stored(folder)["findings"]["LocalSGDStrategy"][0] == asdict(warning)


def test_fitting_a_finished_trainer_again_keeps_the_findings(tmp_path):
    monitor, module = HardSampleMonitor(), Regression(sgd)
    run = logging_trainer(tmp_path, monitor)
    run.fit(module, batches())
    findings = monitor.findings
    run.fit(module, batches())
    assert monitor.findings == findings
    assert findings[0].code == "run_too_short"


# Control characters.

NAME = "a\x1b[2J\x07\u202e"


@pytest.mark.parametrize("is_verbose", [False, True])
def test_the_name_of_a_layer_cannot_control_the_terminal(tmp_path, caplog, request, is_verbose):
    if is_verbose:
        request.getfixturevalue("verbose")
    module, monitor = Regression(sgd), rank()
    module.net = torch.nn.Sequential(
        OrderedDict(**{NAME + k: x for k, x in module.net.named_children()})
    )
    spoil = LambdaCallback(on_train_epoch_end=lambda *_: module.net[0].weight.data.fill_(torch.nan))
    with caplog.at_level("INFO", "lightning.pytorch"):
        logging_trainer(tmp_path, spoil, monitor).fit(module, batches())
    (finding,) = monitor.findings
    for text in (" ".join(caplog.messages), finding.summary + finding.details):
        assert set(text).isdisjoint("\x1b\x07\u202e")
    assert "a[2J0" in finding.summary + finding.details
    assert finding.values["layers"][0] == f"net.{NAME}0.weight"


def test_neither_can_a_name_in_a_warning_or_an_error():
    escaped = re.escape(r"a\x1b[2J\x07\u202e")
    with pytest.warns(UserWarning, match=rf"^{escaped}\nnext$"):
        warn_no_effect(f"{NAME}\nnext")
    with pytest.raises(ValueError, match=rf"Try {escaped}\.$"):
        expect(False, "include", "a layer", "b", f"Try {NAME}.")
