"""Findings as data: the record, its life in a plug-in, several instances, the report and the guide."""

from __future__ import annotations

import copy
import csv
import json
import math
import pickle
import re
from dataclasses import FrozenInstanceError, asdict
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback
from lightning.pytorch.loggers import CSVLogger
from support.training import Regression, batches, trainer

from lightning_sgd import (
    Finding,
    HardSampleMonitor,
    LocalSGDStrategy,
    RankMonitor,
    TailAveraging,
    TailIndexMonitor,
)
from lightning_sgd.report import report
from lightning_sgd.report.findings import add_finding, read_findings
from lightning_sgd.report.sections import sections
from lightning_sgd.report.sources import read_run

ROOT = Path(__file__).parents[1]
GUIDE = (ROOT / "docs/monitors.md").read_text("utf-8")
sgd = partial(torch.optim.SGD, lr=0.05)
rank = partial(RankMonitor, min_side=1, max_overhead=None, save_figure=False)


def fit(folder, *callbacks, **settings):
    logger = CSVLogger(folder, name="", version="")
    run = trainer(folder, callbacks=list(callbacks), logger=logger, log_every_n_steps=1, **settings)
    run.fit(Regression(sgd), batches())
    return run


def logged(folder, key):
    with (folder / "metrics.csv").open() as file:
        return [float(row[key]) for row in csv.DictReader(file) if row.get(key)]


def test_a_finding_is_frozen_and_plain():
    values = {"high": math.inf, "step": np.int64(3), "indices": (torch.tensor(1), 2)}
    finding = Finding(severity="info", code="result", summary="done.", values=values)
    assert finding.values == {"high": None, "step": 3, "indices": [1, 2]}
    assert Finding(**yaml.safe_load(yaml.safe_dump(asdict(finding)))) in {finding}
    with pytest.raises(FrozenInstanceError):
        finding.severity = "ok"


def test_a_warning_needs_an_action():
    with pytest.raises(ValueError, match="Expected the `action` of a warning"):
        Finding(severity="warning", code="diverged", summary="training diverged.")


@pytest.mark.parametrize("make", [rank, TailAveraging])
def test_findings_are_those_of_the_last_fit(tmp_path, make):
    callback = make()
    unused = copy.deepcopy(callback)
    run = fit(tmp_path, callback)
    findings = callback.findings
    assert pickle.loads(pickle.dumps(callback)).findings == findings
    run.lightning_module.validation_step = lambda *_: None
    run.validate(run.lightning_module, batches(), verbose=False)
    assert callback.findings == findings != ()
    assert unused.findings == ()
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path / "again", LambdaCallback(on_train_start=lambda *_: 1 / 0), callback)
    assert callback.findings == ()


def test_a_copy_does_not_get_the_findings_of_the_originals_worker(tmp_path, monkeypatch):
    monitor = rank()
    unused = copy.deepcopy(monitor)
    with monkeypatch.context() as patch:
        patch.setattr("lightning_sgd._run.worker_results.WorkerResults.is_in_worker", True)
        fit(tmp_path, monitor)
    assert unused.findings == ()
    assert monitor.findings


@pytest.mark.parametrize("kind", [TailAveraging, RankMonitor, LocalSGDStrategy])
def test_findings_cannot_be_assigned(kind):
    with pytest.raises(AttributeError, match="findings"):
        kind().findings = []


def test_the_advice_of_the_start_stays_a_finding(tmp_path, monkeypatch, caplog):
    advice = Finding(severity="info", code="shortened_steps", summary="its steps are short.")
    monkeypatch.setattr(LocalSGDStrategy, "_opening_advice", lambda _: [advice])
    findings = fit(tmp_path, strategy=LocalSGDStrategy()).strategy.findings
    assert [each.code for each in findings] == ["traffic", "shortened_steps"]
    assert read_findings(tmp_path).findings["LocalSGDStrategy"] == findings
    assert caplog.text.count("steps are short") == 1


# Several instances.


def test_two_monitors_have_their_own_metrics_figures_and_sections(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_sgd.callbacks._monitoring.figures._rendered", lambda *_: b"")
    monitors = [rank(include=[f"net.{k}*"], log_layers=True, save_figure=True) for k in (0, 2)]
    net = fit(tmp_path, *monitors).lightning_module.net
    stored = read_findings(tmp_path)
    found = sections(read_run(tmp_path).metrics, stored)
    for index, suffix, monitor, section in zip((0, 2), ("", "_2"), monitors, found, strict=True):
        key = f"rank{suffix}/frobenius_norm"
        norms = logged(tmp_path, key)
        assert norms[-1] == pytest.approx(net[index].weight.norm().item())
        assert norms == logged(tmp_path, f"rank/frobenius_norm/net.{index}.weight")
        assert stored.findings[f"RankMonitor{suffix}"] == monitor.findings
        assert key in section.metrics
        assert list(section.figures.values()) == [str(tmp_path / f"rank_heat_map{suffix}.svg")]


def test_a_subclass_of_a_training_callback_reports_under_our_name(tmp_path):
    class Mine(TailAveraging):
        pass

    fit(tmp_path, Mine())
    assert list(read_findings(tmp_path).findings) == ["TailAveraging"]


def test_a_subclass_keeps_its_name_and_gets_its_own_files(tmp_path):
    class Mine(HardSampleMonitor):
        pass

    run = fit(tmp_path, HardSampleMonitor(), Mine())
    assert list(read_findings(tmp_path).plugins) == ["HardSampleMonitor", "Mine"]
    assert {"hard_samples/scored", "hard_samples_2/scored"} <= set(run.callback_metrics)
    _, section = sections(read_run(tmp_path).metrics, read_findings(tmp_path))
    assert "hard_samples_2/scored" in section.metrics
    assert "hard_samples/scored" not in section.metrics
    assert {file.suffix for file in tmp_path.glob("hard_samples_2.*")} == {".csv", ".json", ".pt"}


@pytest.mark.parametrize("prefix", ["tail_index", "tail_index_2"])
def test_a_second_monitor_that_measures_earlier_leaves_the_first_its_curve(tmp_path, prefix):
    first, second = (
        TailIndexMonitor(every_n_steps=every, max_overhead=None, save_figure=False)
        for every in (20, 10)
    )
    stop = EarlyStopping(f"{prefix}/zero_fraction", patience=99, check_on_train_epoch_end=True)
    fit(tmp_path, first, second, stop, max_epochs=6)
    assert len(logged(tmp_path, "tail_index/pooled")) == len(first.times) < len(second.times)
    assert len(logged(tmp_path, "tail_index_2/pooled")) == len(second.times)


# The report.

FINE = {"severity": "ok", "code": "fine", "summary": "all is well."}
BROKEN = {
    "severity": "warning",
    "code": "<i>",
    "summary": "it <i>broke.",
    "action": "Try <i>:\nx: 1",
    "details": "<i>",
    "values": {"ranks": [1, 2]},
}


def reported(folder, broken):
    plugins = {name: {"end": f"the text of {name}."} for name in ("Fine", "Old", "Broken")}
    content = {"plugins": plugins, "findings": {"Fine": [FINE], "Broken": broken}}
    (folder / "findings.json").write_text(json.dumps(content))
    add_finding(folder, "scan", "nothing found.", {})  # writes the file anew
    report(folder)
    return (folder / "report.html").read_text("utf-8")


def test_the_report_lists_warnings_first_and_names_the_severity(tmp_path, capsys):
    page = reported(tmp_path, [BROKEN])
    assert re.search(r"(?s)▲ Warning.*broke.*<code>x: 1</code>.*text of Old.*✓ OK.*All is", page)
    assert "● Info" not in page, "an older message has no severity"
    assert "<i>" not in page
    assert re.search(r"(?s)Broken: warning: .*Old: .*Fine: ", capsys.readouterr().out)
    assert read_findings(tmp_path).findings["Broken"] == (Finding(**BROKEN),)


@pytest.mark.parametrize(
    "broken",
    [7, "text", BROKEN, [None], [FINE, BROKEN | {"severity": []}], [BROKEN | {"action": None}]],
)
def test_the_text_stands_in_for_malformed_findings(tmp_path, broken):
    assert "The text of Broken." in reported(tmp_path, broken)


# The guide.


def test_the_guide_lists_every_code():
    table = (ROOT / "docs/finding_codes.md").read_text("utf-8")
    cells = (row.split("|")[2] for row in table.splitlines() if row.startswith("|"))
    listed = set(re.findall(r"`(\w+)`", " ".join(cells)))
    folders = "callbacks", "strategies", "lightning_sgd/_run"
    source = "".join(x.read_text("utf-8") for each in folders for x in (ROOT / each).rglob("*.py"))
    assert set(re.findall(r'\bcode ?==? ?"(\w+)"', source)) == listed


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_script_of_the_guide_fails_on_a_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("lightning_sgd.callbacks._monitoring.figures._rendered", lambda *_: b"")
    script, *_ = re.findall(r"(?s)```python\n(.*?)```", GUIDE)
    script = script.replace("max_epochs=3", "max_epochs=1, accelerator='cpu'")
    exec(script, {})
    with pytest.raises(SystemExit, match="diverged: "):
        exec(script.replace("lr=0.1", "lr=1e30"), {})
