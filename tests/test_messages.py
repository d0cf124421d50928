"""The terminal shows the summary and action of each finding; ``findings.json`` has the rest."""

from __future__ import annotations

import json
from functools import partial, wraps

import pytest
import torch
import yaml
from lightning.pytorch import seed_everything
from lightning.pytorch.loggers import CSVLogger
from support.terminal import Transcript, check_layout
from support.training import Regression, TwoOptimizers, batches, trainer

from lightning_sgd import (
    ByzantineStrategy,
    CriticalBatchSizeMonitor,
    GaussianityMonitor,
    HardSampleMonitor,
    NoEffectWarning,
    OverlapLocalSGDStrategy,
    RankMonitor,
    ShardedStepStrategy,
    StochasticSignStrategy,
    TailIndexMonitor,
)
from lightning_sgd._run._message import closing_lines, detail, start_line
from lightning_sgd._run.finding import diverged, full_text, result

sgd = partial(torch.optim.SGD, lr=0.05)


def test_parts_survive_concatenation():
    message = "a" + detail(" b", " B") + (" c" + detail(" d")) + "."
    assert str(message) == "a b c d."
    assert not isinstance(message, str)
    assert start_line("M", message) == "M: a B c."
    assert start_line("M", detail("stored")) == ""


def test_the_tail_index_names_its_source_once(tmp_path, caplog):
    run = trainer(tmp_path, callbacks=[TailIndexMonitor(save_figure=False)], max_epochs=6)
    run.fit(Regression(sgd), batches())
    assert "Monitor: tail index from the gradients of the last 64 training steps." in caplog.text


def test_a_warning_comes_first_and_a_setting_has_its_own_line():
    findings = [
        result("it waits.", action="Try:\nstrategy: x  # y", details="Stored."),
        diverged("training diverged.", action="Stop."),
    ]
    assert closing_lines("M", findings, " Table: a.md") == [
        "M: warning: training diverged. Stop.",
        "  It waits. Try:",
        "  strategy: x  # y",
    ]
    assert (
        full_text(findings) == "training diverged. Stop. It waits. Stored. Try: `strategy: x  # y`."
    )


@pytest.mark.parametrize(
    "kind",
    [
        CriticalBatchSizeMonitor,
        GaussianityMonitor,
        HardSampleMonitor,
        RankMonitor,
        TailIndexMonitor,
    ],
)
def test_public_methods_return_plain_strings(tmp_path, kind):
    class Mine(kind):
        def describe_end(self, trainer, pl_module):  # also while the closing message is made
            found.append(super().describe_end(trainer, pl_module))
            return found[-1]

    found, module = [], Regression(partial(torch.optim.Adam, lr=0.003))
    monitor = Mine(save_figure=False, **({"min_side": 2} if kind is RankMonitor else {}))
    run = trainer(tmp_path, callbacks=[monitor], max_steps=40, max_epochs=-1)
    run.fit(module, batches())
    found += [each(run, module) for each in (monitor.describe_start, monitor.conclude)]
    found.append(monitor.too_few(run, 1))
    assert {type(each) for each in found} == {str}
    assert yaml.safe_load(yaml.safe_dump(found)) == found


@pytest.mark.parametrize(
    "kind",
    [ByzantineStrategy, OverlapLocalSGDStrategy, ShardedStepStrategy, StochasticSignStrategy],
)
def test_a_strategy_describes_itself_in_a_plain_string(kind):
    assert type(kind().describe()) is str


def test_a_subclass_can_assign_the_recorder(tmp_path):
    class Mine(TailIndexMonitor):
        def reset(self):
            super().reset()
            self.recorder = None

    monitor = Mine(save_figure=False)
    trainer(tmp_path, callbacks=[monitor]).fit(Regression(sgd), batches())
    assert monitor.times[0] == 0  # only extra passes measure before the first step
    monitor.recorder = recorder = monitor.make_recorder()
    assert monitor.recorder is recorder


def test_two_lines_break_between_sentences():
    finding, advice = "word " * 15 + "end.", "Do " + "this " * 10 + "now."
    assert closing_lines("M", [result(finding, action=advice)]) == [f"M: {finding}", f"  {advice}"]


def test_a_path_is_neither_broken_nor_counted():
    file = "/my  runs/" + "long name/" * 30 + "plot.png"
    assert closing_lines("M", [result("found.")], f" Figure: {file}") == [
        f"M: found. Figure: {file}"
    ]


def test_a_start_message_is_cut_and_a_finding_is_not():
    words = [f"word{number}" for number in range(60)]
    start = start_line("M", " ".join(words))
    lines = closing_lines("M", [result(" ".join(words))])
    assert start.endswith("...")
    assert " ".join(lines).split() == ["M:", *words]
    assert max(map(len, [start, *lines])) <= 118


@pytest.mark.parametrize("optimizer", [sgd, partial(torch.optim.Adam, lr=0.003)])
def test_three_monitors_print_under_100_words(tmp_path, monkeypatch, optimizer):
    # Notices of slow measurements depend on the machine's load.
    monkeypatch.setattr("lightning_sgd.callbacks._monitoring.messages.NOTICEABLE_SECONDS", 1e9)
    seed_everything(0)
    monitors = [CriticalBatchSizeMonitor(), GaussianityMonitor(), HardSampleMonitor()]
    transcript = Transcript(tmp_path / "terminal.txt")
    logger = CSVLogger(tmp_path, name="", version="")
    settings = {"max_steps": 60, "max_epochs": -1, "logger": logger, "log_every_n_steps": 5}
    trainer(tmp_path, callbacks=[*monitors, transcript], **settings).fit(
        Regression(optimizer), batches()
    )
    printed = transcript.file.read_text("utf-8")
    ours = [line for line in printed.splitlines() if not line.startswith("`Trainer.fit`")]
    assert len(" ".join(ours).split()) < 100, printed
    for monitor in monitors:
        check_layout(*transcript.of(type(monitor).__name__))
    stored = (tmp_path / "findings.json").read_text("utf-8")
    assert "budget" not in printed + stored
    found = json.loads(stored)["plugins"]["GaussianityMonitor"]["end"]
    assert "normality is rejected" in found
    assert "Measurements took" in found


def test_the_warning_of_an_idle_monitor_is_not_repeated(tmp_path):
    transcript = Transcript(tmp_path / "terminal.txt")
    run = trainer(tmp_path, callbacks=[GaussianityMonitor(), transcript])
    with pytest.warns(NoEffectWarning, match="manual optimization.*loss_fn"):
        run.fit(TwoOptimizers(sgd), batches())
    printed = transcript.of("GaussianityMonitor")
    assert printed == ["GaussianityMonitor: nothing was measured; see the warning."]


@pytest.mark.parametrize(
    "name",
    [
        "describe_start",
        "describe_sample",
        "describe_findings",
        "describe_end",
        "conclude",
        "publish",
        "too_few",
    ],
)
def test_what_a_subclass_returns_is_printed_whole(tmp_path, caplog, name):
    returned = []

    def override(self, *args):
        returned.append(getattr(super(kind, self), name)(*args) + " My long note." * 10)
        return returned[-1]

    kind = type("Mine", (TailIndexMonitor,), {name: override})
    monitors = [
        each(source="extra", save_figure=False, max_overhead=None)
        for each in (kind, TailIndexMonitor)
    ]
    trainer(tmp_path, callbacks=monitors).fit(Regression(sgd), batches())
    (text,) = returned
    assert text in caplog.text
    assert ".." not in caplog.text
    mine, plain = (
        [(x.code, x.values) for x in each.findings if x.code != "custom"] for each in monitors
    )
    assert mine == plain != []


def test_a_wrapper_on_the_instance_is_printed_whole(tmp_path, caplog):
    monitor = RankMonitor(min_side=2, save_figure=False)
    monitor.describe_end = wraps(monitor.describe_end)(lambda *_: "a  table\nof mine")
    trainer(tmp_path, callbacks=[monitor]).fit(Regression(sgd), batches())
    assert "RankMonitor: a  table\nof mine" in caplog.messages
    assert [each.code for each in monitor.findings] == ["custom"]


def test_the_description_of_a_strategys_subclass_is_printed_whole(tmp_path, caplog):
    class Mine(StochasticSignStrategy):
        def describe(self):
            return super().describe() + ", and mine" * 10

    run = trainer(tmp_path, strategy=Mine())
    run.fit(Regression(sgd), batches())
    assert run.strategy.describe() in caplog.text


@pytest.mark.filterwarnings("error::lightning_sgd.NoEffectWarning")
def test_a_final_period_does_not_make_a_monitor_idle(tmp_path, caplog):
    class Mine(RankMonitor):
        def describe_start(self, trainer, pl_module):
            return "Measures the rank."

    run = trainer(tmp_path, callbacks=[Mine(min_side=2, save_figure=False)])
    run.fit(Regression(sgd), batches())
    assert "Mine: Measures the rank." in caplog.messages
