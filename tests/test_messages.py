"""The terminal shows a finding and one action; ``findings.json`` has the rest."""

from __future__ import annotations

import json
from functools import partial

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
from lightning_sgd._run._message import action, detail, path, returns_str, terminal_lines

sgd = partial(torch.optim.SGD, lr=0.05)


def test_parts_survive_concatenation():
    message = "a" + detail(" b", " B") + action("") + action(" c.") + (" d" + action(" e."))
    assert message == "a b c. d e."
    assert terminal_lines("M", message) == ["M: a B c. d"]
    assert terminal_lines("M", detail("stored")) == []


def test_the_tail_index_names_its_source_once(tmp_path, caplog):
    run = trainer(tmp_path, callbacks=[TailIndexMonitor(save_figure=False)], max_epochs=6)
    run.fit(Regression(sgd), batches())
    assert "Monitor: tail index from the gradients of the last 64 training steps." in caplog.text


def test_a_plain_result_keeps_its_short_form():
    text = returns_str(
        lambda: "α = 1.9" + detail(" ± 0.1") + action(". Stop.") + action(" Wait.")
    )()
    assert type(text) is str
    assert terminal_lines("M", f"Mine: {text} Done.") == ["M: Mine: α = 1.9. Stop. Done."]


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
    assert terminal_lines("M", f"{finding} {advice}") == [f"M: {finding}", f"  {advice}"]


def test_a_path_is_neither_broken_nor_counted():
    file = "/my  runs/" + "long name/" * 30 + "plot.png"
    assert terminal_lines("M", "found." + path("Figure", file)) == [f"M: found. Figure: {file}"]


def test_a_start_message_is_cut_and_a_finding_is_not():
    words = [f"word{number}" for number in range(60)]
    (start,) = terminal_lines("M", " ".join(words), is_start=True)
    lines = terminal_lines("M", " ".join(words))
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


def test_the_text_of_a_subclass_is_printed(tmp_path):
    class Mine(RankMonitor):
        def describe_end(self, trainer, pl_module):
            return super().describe_end(trainer, pl_module) + " My note."

    transcript = Transcript(tmp_path / "terminal.txt")
    monitor = Mine(min_side=2, save_figure=False, max_overhead=None)
    trainer(tmp_path, callbacks=[monitor, transcript]).fit(Regression(sgd), batches())
    assert transcript.of("Mine")[-1].endswith("My note.")
