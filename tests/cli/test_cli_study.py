"""``lightning-sgd study`` on a model of the user's own, whose results have a closed form."""

from __future__ import annotations

import contextlib
import importlib
import json
import signal
import sys
from pathlib import Path

import pytest
import yaml

from lightning_sgd.cli import jobs

# The threads are those of pytest.
pytestmark = pytest.mark.filterwarnings(
    "ignore:Using `DistributedSampler` with the dataloaders",
    "ignore:.*is multi-threaded, use of fork:DeprecationWarning",
)

MODEL = '''
import torch
from lightning.pytorch import LightningModule

class Parabola(LightningModule):
    """After t steps of SGD, w = 1 - (1 - lr)^t."""

    def __init__(self, fails: bool = False):
        super().__init__()
        self.w, self.fails = torch.nn.Parameter(torch.zeros(1000)), fails

    def train_dataloader(self):
        return torch.utils.data.DataLoader(range(100))

    def val_dataloader(self):
        return [0]

    test_dataloader = val_dataloader

    def training_step(self, batch):
        assert not self.fails, "the model fails"
        return ((self.w - 1) ** 2).sum() / 2

    def on_after_backward(self):
        if 1e32 < self.w.abs().max() < 1e34:
            raise ValueError("as a plug-in would after a divergence")

    def validation_step(self, batch):
        self.log("val/error", (self.w[0] - 0.9).abs(), batch_size=1, sync_dist=True)

    def test_step(self, batch):
        error = (self.w[0] - 2).abs() + torch.initial_seed()
        self.log("test/error", error, batch_size=1, sync_dist=True)
        self.log("val/error", error, batch_size=1, sync_dist=True)  # as if it called validation_step
'''
CONFIG = {
    "model": "study_parabola.Parabola",
    "optimizer": {"class_path": "SGD", "init_args": {"lr": 0.25}},
    "trainer": {"max_steps": 4, "val_check_interval": 3, "accelerator": "cpu", "devices": 1},
}
METRICS = {"validation_metric": "val/error", "test_metric": "test/error"}


@pytest.fixture
def write(command, tmp_path, monkeypatch):
    """Write the user's model, its config and a study of it."""
    Path("study_parabola.py").write_text(MODEL)
    Path("config.yaml").write_text(yaml.safe_dump(CONFIG))
    monkeypatch.syspath_prepend(tmp_path)

    def study(methods, **more):
        content = {"config": "config.yaml", "num_seeds": 1, **METRICS, "methods": methods, **more}
        Path("mine.yaml").write_text(yaml.safe_dump(content, sort_keys=False))
        return "mine.yaml"

    yield study
    sys.modules.pop("study_parabola", None)


def results():
    return json.loads(Path("runs/study/study_mine.json").read_text())


@pytest.mark.ranks
def test_validation_data_tunes_and_finished_runs_are_kept(command, write, capsys):
    methods = {
        # The test error alone would choose 1.0, 1e30 overflows, and 1e33 raises.
        "Tuned": {"tune": {"optimizer.lr": [1e30, 0.25, 0.5, 1.0, 1e33]}},
        "<b>Short|er": {"like": "Tuned", "control": "Tuned", "overrides": {"trainer.max_steps": 1}},
    }
    command("study", write(methods, num_seeds=2, target=0.05), "--jobs", 2)
    runs = results()["runs"]
    assert [run["settings"] for run in runs[:2]] == [{"optimizer.lr": 0.5}] * 2
    # Step 4 is not a validation step of the config, yet the final weights count.
    assert [run["validation"] for run in runs] == pytest.approx([0.0375, 0.0375, 0.4, 0.4])
    assert [run["test"] for run in runs] == pytest.approx([1.0625, 2.0625, 1.5, 2.5])
    assert [run["steps_to_target"] for run in runs] == [3, 3, None, None]
    assert [trial["validation"] for trial in results()["trials"]][:2] == [None, 0.21641]
    *_, tuned, shorter = Path("runs/study/study_mine.md").read_text().splitlines()
    assert tuned.startswith("| Tuned | lr 0.5 | 1.562 ± 0.707 |  | 3 |")
    assert shorter.startswith(
        r"| \<b\>Short\|er | as Tuned | 2.000 ± 0.707 | +0.438 (Tuned) | not reached"
    )

    folders = sorted(Path("runs/study/runs").iterdir())
    assert len(folders) == 8, "the first seed of the best setting is not trained twice"
    interrupted = Path("runs/study/runs", runs[1]["run"])
    (interrupted / "result.json").unlink()
    capsys.readouterr()
    command("study", "mine.yaml")
    printed = capsys.readouterr().out
    assert "reusing 7 finished runs" in printed
    assert "the lowest val/error is best (mode: min)" in printed
    assert printed.count(": val/error") == 1
    assert results()["runs"][1]["test"] == 2.0625


READER = """
import os
from pathlib import Path

import study_helper
from study_parabola import Parabola

class Reader(Parabola):
    def __init__(self, folder: str = "data"):
        super().__init__()
        self.folder = folder

    def test_step(self, batch):
        with open("notes.txt", "a+") as notes:  # changes with each run, and is no input
            notes.write(".")
        unseen = sum(entry.stat().st_size for entry in os.scandir(self.folder))
        error = study_helper.VALUE + int(Path("value.txt").read_text()) + unseen
        self.log("test/error", float(error), batch_size=1)
"""


@pytest.mark.ranks
def test_runs_are_repeated_when_their_code_or_data_have_changed(command, write, capsys):
    def study(**files):
        for name, text in files.items():
            Path(name).write_text(text)
        for name in ("study_reader", "study_helper"):
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        capsys.readouterr()
        command("study", "mine.yaml")
        return results()["runs"][0]["test"], capsys.readouterr().out

    write({"SGD": {"overrides": {"model": "study_reader.Reader"}}})
    Path("data").mkdir()
    files = {"study_reader.py": READER, "study_helper.py": "VALUE = 1", "value.txt": "10"}
    assert study(**files)[0] == 11
    assert "reusing 1" in study(**files, **{"unused.py": ""})[1], "the same content"
    edits = [
        ("study_helper.py", "VALUE = 2.0", "study_helper.py", 12),
        ("value.txt", "20", "value.txt", 22),
        ("data/new", "x" * 100, "data", 122),
    ]
    for name, text, named, expected in edits:
        error, printed = study(**{name: text})
        assert error == expected
        assert f"mine: {named} has changed" in printed
    (run,) = Path("runs/study/runs").iterdir()
    assert json.loads((run / "earlier_1/result.json").read_text())["metrics"]["test/error"] == 11

    (run / "inputs.json").unlink()  # as in a run of 0.7.0
    assert "reusing 1" in study()[1]
    assert study(**{"study_reader.py": READER.replace("(error)", "(-error)")})[0] == -122


@pytest.mark.ranks
def test_failures_and_missed_thresholds_end_with_status_1(command, write, capsys):
    methods = {"Broken": {"overrides": {"model.fails": True}}, "Good": None}
    with pytest.raises(SystemExit, match="1"):
        command("study", write(methods), "--jobs", 2)
    printed = capsys.readouterr()
    assert "the model fails" in printed.out
    assert "failed: mine: Broken, seed 0" in printed.err
    assert not Path("runs/study/study_mine.json").exists()

    command("study", write({"Good": None}, threshold=1.32))  # 1 + 0.75⁴ = 1.316
    with pytest.raises(SystemExit, match="1"):
        command("study", write({"Good": None}, threshold=1.31))
    assert "Good diverged or missed the threshold of 1.31" in capsys.readouterr().err

    # The run is finished already, but it never logged this.
    with pytest.raises(SystemExit, match="1"):
        command("study", write({"Good": None}, test_metric="test/loss"))
    assert "'test/loss' was never logged: use one of" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="1"):
        command("study", write({"Good": None}, validation_metric="test/error"))
    assert "'test/error' was never logged before the test" in capsys.readouterr().err


@pytest.mark.ranks
def test_traffic_of_two_ranks(command, write):
    local = {"class_path": "LocalSGDStrategy", "init_args": {"period": 4, "start_method": "fork"}}
    methods = {
        "DDP": {"overrides": {"trainer.strategy": "ddp_fork"}},
        "Local $x^$": {"control": "DDP", "overrides": {"trainer.strategy": local}},
    }
    overrides = {"trainer.devices": 2, "trainer.val_check_interval": 4}
    command("study", write(methods, overrides=overrides))
    ddp, local = results()["runs"]
    # A ring all-reduce of 4000 bytes sends 2 (n - 1) / n of them; a round adds a few flags.
    assert (ddp["bytes_per_step"], local["bytes_per_step"]) == (4000, pytest.approx(1000, abs=4))
    assert ddp["test"] == local["test"] == 1.3164
    log = Path("runs/study/runs", ddp["run"], "logs/metrics.csv").read_text()
    assert "val/error" in log, "the forked test has not erased the training log"
    assert "Local $x^$" in Path("runs/study/study_mine.svg").read_text()


@pytest.mark.parametrize(
    ("methods", "more", "expected"),
    [
        ({"A": {"tuned": {}}}, {}, "unknown key 'tuned' in method 'A' of 'mine.yaml': use tune"),
        ({"A": {"tune": {"optimizer.lr": 0.1}}}, {}, "a list of values to tune 'optimizer.lr'"),
        ({"A": {"tune": {"optimizer.lr": [0, 1, 0, 3]}}}, {}, "expected distinct values to tune"),
        ({"A": {"like": "A"}}, {}, "expected 'like' of 'A' to name a method above it"),
        (
            {"A": None, "B": {"control": "A", "tune": {"optimizer.lr": [1, 2]}}},
            {},
            "'B' tries 2 settings, but its control 'A' only 1",
        ),
        ({"A": None, "B": {"overrides": {"optimizer": "MaSSS"}}}, {}, "method 'B' of study 'mine'"),
        ({"A": {"tune": {"optimizer.lr": [0.1, "x"]}}}, {}, "method 'A' of study 'mine'"),
        ({"A": {"overrides": {"trainer.max_steps.x": 1}}}, {}, "cannot set 'trainer.max_steps.x'"),
        ({"A": {"overrides": {"seed_everything": 1}}}, {}, "the study sets 'seed_everything'"),
        ({"A": None}, {"num_seeds": True}, "expected an integer for 'num_seeds'"),
        ({"A": None}, {"mode": "best"}, "max or min"),
        ({"A": None}, {"columns": {"test": "val/error"}}, "column 'test'"),
        ({"A": None}, {"config": "none.yaml"}, "cannot read 'none.yaml'"),
        ({}, {}, "expected the key 'methods'"),
    ],
)
def test_a_bad_study_is_rejected_before_any_run(complaint, write, methods, more, expected):
    assert expected in complaint("study", write(methods, **more))
    assert not Path("runs").exists()


def test_a_missing_data_folder_is_named_with_the_remedy(complaint):
    message = complaint("study", "mlp", "--data", "nowhere")
    assert "nowhere' does not exist" in message
    assert "dataset-fashion-mnist" in message


def test_a_misspelt_study(complaint):
    assert "did you mean 'byzantine'?" in complaint("study", "bizantine")


@pytest.mark.drill
@pytest.mark.ranks
def test_ctrl_c_while_a_run_starts_is_not_lost(command, write, monkeypatch):
    start = jobs._Running.__init__

    def interrupted(self, job):
        with contextlib.suppress(KeyboardInterrupt):  # as Python does in the hooks of a fork
            signal.raise_signal(signal.SIGINT)
        start(self, job)

    monkeypatch.setattr(jobs._Running, "__init__", interrupted)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(SystemExit, match="130"):
            command("study", write({"A": None}))
    finally:
        signal.signal(signal.SIGINT, handler)
    assert not list(Path("runs").rglob("result.json"))


@pytest.mark.ranks
def test_a_job_may_be_a_module_that_the_parent_has_imported(tmp_path):
    importlib.import_module("json.tool")
    job = jobs.Job("tool", ["-m", "json.tool", "--help"], tmp_path / "log.txt")
    (outcome,) = (each for outcomes in jobs.run_jobs([job], 1) for each in outcomes)
    assert not outcome.problem
    assert "RuntimeWarning" not in job.log.read_text(encoding="utf-8")
