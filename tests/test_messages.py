"""The terminal shows the summary and action of each finding; ``findings.json`` has the rest."""

from __future__ import annotations

import json
from functools import partial

import pytest
import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.loggers import CSVLogger
from support.terminal import Transcript, check_layout
from support.training import Regression, TwoOptimizers, batches, trainer

from lightning_sgd import (
    CriticalBatchSizeMonitor,
    Finding,
    GaussianityMonitor,
    HardSampleMonitor,
    NoEffectWarning,
    RankMonitor,
    StochasticSignStrategy,
    TailIndexMonitor,
)
from lightning_sgd._run.finding import diverged, full_text, result
from lightning_sgd._run.message import closing_lines, detail, start_lines

sgd = partial(torch.optim.SGD, lr=0.05)


def test_parts_survive_concatenation():
    message = "a" + detail(" b", " B") + (" c" + detail(" d")) + "."
    assert str(message) == "a b c d."
    assert not isinstance(message, str)
    assert start_lines("M", message) == ["M: a B c."]
    assert start_lines("M", detail("stored")) == []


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


def test_two_lines_break_between_sentences():
    finding, advice = "word " * 15 + "end.", "Do " + "this " * 10 + "now."
    assert closing_lines("M", [result(finding, action=advice)]) == [f"M: {finding}", f"  {advice}"]


def test_a_path_is_neither_broken_nor_counted():
    file = "/my  runs/" + "long name/" * 30 + "plot.png"
    assert closing_lines("M", [result("found.")], f" Figure: {file}") == [
        f"M: found. Figure: {file}"
    ]


def test_long_messages_are_wrapped_and_lose_no_word():
    words = [f"word{number}" for number in range(60)]
    text = " ".join(words)
    for lines in start_lines("M", text), closing_lines("M", [result(text)]):
        assert " ".join(lines).split() == ["M:", *words]
        assert max(map(len, lines)) <= 118


def test_a_start_message_of_two_lines_breaks_between_its_sentences():
    first = "ranks " * 15 + "average."
    second = "The learning rate is compensated for AdamW."
    assert start_lines("M", f"{first} {second}") == [f"M: {first}", f"  {second}"]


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
    "kind",
    [
        CriticalBatchSizeMonitor,
        GaussianityMonitor,
        HardSampleMonitor,
        RankMonitor,
        TailIndexMonitor,
    ],
)
def test_a_subclass_adds_a_finding(tmp_path, caplog, kind):
    note = Finding(severity="info", code="mine", summary="my note.")

    class Mine(kind):
        def compute_findings(self, trainer, pl_module):
            return [*super().compute_findings(trainer, pl_module), note]

    by_kind = {
        RankMonitor: {"min_side": 2},
        GaussianityMonitor: {"num_batches": 32, "num_directions": 8},
    }
    settings = by_kind.get(kind, {})
    monitors = [each(save_figure=False, max_overhead=None, **settings) for each in (Mine, kind)]
    run = trainer(tmp_path, callbacks=monitors, max_steps=40, max_epochs=-1)
    run.fit(Regression(partial(torch.optim.Adam, lr=0.003)), batches())
    mine, plain = ([(x.code, x.values) for x in each.findings] for each in monitors)
    mine.remove(("mine", {}))
    assert mine == plain != []
    assert "my note." in caplog.text.lower()


@pytest.mark.usefixtures("verbose")
def test_a_strategys_subclass_extends_its_description(tmp_path, caplog):
    class Mine(StochasticSignStrategy):
        def describe(self):
            return super().describe() + ", and mine"

    trainer(tmp_path, strategy=Mine()).fit(Regression(sgd), batches())
    assert f"{StochasticSignStrategy().describe()}, and mine" in caplog.text
