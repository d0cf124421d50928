"""``fit`` in a folder that has a run already. The weight of the model, and its loss, fall by ``lr`` in each step."""

from __future__ import annotations

import csv
import json
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
import yaml
from fsspec import filesystem

from lightning_sgd.cli.restarts import RUN_ID, RUN_ID_KEY
from lightning_sgd.report.sources import find_runs, read_run

pytestmark = pytest.mark.filterwarnings(
    "ignore:Checkpoint directory .* exists",
    "ignore:.*ckpt_path=.* (was called without|is set, but)",
    "ignore:The dirpath has changed",
)

RUN = Path("runs/demo")


def logger(kind="CSVLogger", save_dir="runs", name="demo"):
    settings = f"save_dir: '{save_dir}', name: '{name}', version: ''"
    return f"--trainer.logger={{class_path: {kind}, init_args: {{{settings}}}}}"


def saving(folder="elsewhere"):
    settings = f"dirpath: '{folder}', save_top_k: -1, save_last: true, filename: '{{step}}'"
    return f"--trainer.callbacks+={{class_path: ModelCheckpoint, init_args: {{{settings}}}}}"


@pytest.fixture
def train(fit):
    def run(epochs, *words, lr=1):
        fit(logger(), f"--trainer.max_epochs={epochs}", f"--optimizer.lr={lr}", *words)

    return run


def losses(folder=RUN):
    with (folder / "metrics.csv").open() as file:
        return [float(row["train/loss"]) for row in csv.DictReader(file) if row.get("train/loss")]


def falling(num_steps, lr=1):
    return [-lr * step for step in range(num_steps)]


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.is_file()}


def test_a_second_fit_moves_the_first_run_and_nothing_else(train, command, caplog):
    train(2, "--trainer.callbacks+=TailAveraging")
    command("report", RUN)
    first = contents(RUN)
    assert {"metrics.csv", "config.yaml", "findings.json", "report.html"} <= first.keys()
    checkpoints = contents(RUN / "checkpoints")
    (RUN / "notes.txt").write_text("mine")
    caplog.clear()
    train(2, lr=2)
    assert [x for x in caplog.messages if "earlier" in x] == [
        f"Moved the results of an earlier run to {RUN / 'earlier_1'}"
    ]
    train(1, lr=3)
    assert contents(RUN / "earlier_1") == first
    assert losses(RUN / "earlier_2") == falling(6, lr=2)
    assert losses() == falling(3, lr=3)
    assert (RUN / "notes.txt").read_text() == "mine"
    assert checkpoints.items() < contents(RUN / "checkpoints").items()
    assert find_runs(RUN) == find_runs(Path("runs"))[:1] == [RUN]


@pytest.mark.ranks  # the parser starts a process to find the type stubs of this logger
def test_tensorboard_shows_one_run_and_continues_a_resumed_one(train):
    board = logger("TensorBoardLogger")
    train(1, board, lr=2)
    train(1, board, saving())
    train(2, board, saving(), "--ckpt_path=last")
    assert read_run(RUN).metrics["train/loss"].values.tolist() == falling(6)
    assert read_run(RUN / "earlier_1").metrics["train/loss"].values.tolist() == falling(3, lr=2)
    train(1, logger(name="csv"), saving("csv"))
    train(2, logger("TensorBoardLogger", name="csv"), saving("csv"), "--ckpt_path=last")
    assert losses(Path("runs/csv/earlier_1")) == falling(3), "the new logger cannot continue it"


@pytest.mark.parametrize("found_by", ["path", "last", "exception", "slurm"])
def test_a_resumed_run_continues_its_log(train, monkeypatch, found_by):
    train(1, saving())
    first = contents(RUN)
    words = {
        "path": ["--ckpt_path=elsewhere/step=3.ckpt"],
        "last": ["--ckpt_path=last"],
        "exception": [
            "--trainer.callbacks+=OnExceptionCheckpoint",
            "--trainer.callbacks.dirpath=.",
        ],
        "slurm": [],
    }[found_by]
    if found_by == "slurm":
        shutil.copy("elsewhere/step=3.ckpt", "hpc_ckpt_1.ckpt")
        for name, value in {"NTASKS": 1, "JOB_NAME": "job", "PROCID": 0, "LOCALID": 0}.items():
            monkeypatch.setenv(f"SLURM_{name}", str(value))
        words = ["--trainer.plugins=[LightningEnvironment]"]
    train(2, saving(), *words)
    assert losses() == falling(6)
    assert contents(RUN / "earlier_1") == first, "it had other settings"


@pytest.mark.parametrize("is_fed_back", [False, True])
def test_a_resumed_run_without_a_plugin_keeps_its_findings(train, command, is_fed_back):
    train(1, saving(), "--trainer.callbacks+=TailAveraging")
    first = contents(RUN)
    words = ["--trainer.callbacks=[CommunicationMonitor]", "--ckpt_path=elsewhere/step=3.ckpt"]
    feed_back = partial(command, "fit", f"--config={RUN / 'config.yaml'}", "--trainer.max_epochs=2")
    resume = feed_back if is_fed_back else partial(train, 2)
    with pytest.warns(UserWarning, match="callbacks used to create the checkpoint"):
        resume(*words)
    assert b"TailAveraging" in first["findings.json"]
    assert contents(RUN / "earlier_1") == first


def test_restarting_the_same_command_leaves_no_trace_also_after_the_end(train, caplog):
    words = saving(), "--ckpt_path=last", "--trainer.callbacks+=TailAveraging"
    train(2, *words)
    before = contents(RUN)
    train(2, *words)
    assert contents(RUN) == before
    assert not list(RUN.glob("earlier*"))
    assert "Moved" not in caplog.text


def test_a_run_with_only_parameter_groups_finishes_and_a_restart_leaves_its_record(train):
    words = saving(), "--param_groups=[{params: ., lr: 0.5}]"
    train(2, *words)
    record = (RUN / "findings.json").read_bytes()
    assert json.loads(record)["run"]["status"] == "finished"
    (RUN / "findings.json").write_bytes(record + b" ")
    train(2, *words, "--ckpt_path=elsewhere/last.ckpt")
    assert (RUN / "findings.json").read_bytes() == record + b" "


def test_a_checkpoint_continues_its_own_log_and_keeps_the_steps_after_it(train):
    train(3, saving("first"))
    train(3, saving("second"), lr=2)
    train(2, saving("branch"), "--ckpt_path=first/step=3.ckpt")
    assert losses() == falling(6)
    assert losses(RUN / "earlier_1") == falling(9)
    train(4, saving("second"), "--ckpt_path=second/step=9.ckpt")
    assert losses() == falling(12, lr=2)
    train(4, saving("first"), "--ckpt_path=first/step=9.ckpt")
    assert losses() == falling(12), "the branch has only six of these steps"


def test_a_branch_in_the_run_of_a_tracker_keeps_the_later_findings(fit):
    tracker = "--trainer.logger=support.descent.Tracker", "--trainer.logger.version=1"
    words = *tracker, "--trainer.callbacks+=TailAveraging", saving()
    folder = Path("project/version_1")
    fit(*words, "--trainer.max_epochs=3")
    findings = (folder / "findings.json").read_bytes()
    fit(*words, "--trainer.max_epochs=2", "--ckpt_path=elsewhere/step=3.ckpt")
    assert (folder / "earlier_1" / "findings.json").read_bytes() == findings


def test_the_checkpoint_of_another_run_does_not_continue_this_log(train):
    train(1, logger(name="other"), saving(), lr=2)
    train(1)
    train(2, saving(), "--ckpt_path=last")
    assert losses() == falling(6, lr=2)[3:]
    assert losses(RUN / "earlier_1") == falling(3)


def test_a_run_without_an_id_is_continued(train):
    train(1, saving())
    (RUN / RUN_ID).unlink()
    checkpoint = torch.load("elsewhere/last.ckpt")
    del checkpoint[RUN_ID_KEY]
    torch.save(checkpoint, "elsewhere/last.ckpt")
    train(2, saving(), "--ckpt_path=last")
    assert losses() == falling(6)


def test_a_restart_that_fails_loses_no_log(train, caplog):
    train(1, saving())
    Path("broken").mkdir()
    Path("broken/last.ckpt").write_bytes(b"PK")
    with pytest.raises(SystemExit):
        train(2, saving("broken"), "--ckpt_path=last")
    assert f"earlier run to {RUN / 'earlier_1'}" in caplog.text
    train(2, saving(), "--ckpt_path=last")
    assert losses() == falling(6)


def test_a_remote_folder(train):
    files = filesystem("memory")
    remote = logger(save_dir="memory://restarts")
    try:
        train(1, remote, lr=2)
        train(1, remote, saving())
        train(2, remote, saving(), "--ckpt_path=last")
        files.get("/restarts/demo", "copy", recursive=True)
    finally:
        files.rm("/restarts", recursive=True)
    assert losses(Path("copy")) == falling(6)
    assert losses(Path("copy/earlier_1")) == falling(3, lr=2)


@pytest.mark.parametrize(
    ("log", "saved"),
    [
        ("--trainer.logger=false", "lightning_logs/config.yaml"),
        (
            "--trainer.logger={class_path: support.descent.Tracker, init_args: {version: 1, save_dir: .}}",
            "project/version_1/config.yaml",
        ),
        (logger(save_dir=".", name=""), "saved_config_1.yaml"),
    ],
    ids=["no logger", "tracker", "log in the working directory"],
)
@pytest.mark.parametrize("is_input", [True, False])
def test_the_users_config_stays(fit, log, saved, is_input):
    text = "optimizer: {class_path: SGD, init_args: {lr: 0.037}}  # it took a week\n"
    Path("config.yaml").write_text(text)
    for epochs in (1, 2):
        fit(log, f"--trainer.max_epochs={epochs}", *["--config=config.yaml"] * is_input)
    assert Path("config.yaml").read_text() == text
    files = Path(saved).parent / "earlier_1" / Path(saved).name, Path(saved)
    assert [yaml.safe_load(file.read_text())["trainer"]["max_epochs"] for file in files] == [1, 2]


def test_a_saved_config_that_is_fed_back_stays(train, command):
    train(2)
    text = (RUN / "config.yaml").read_text()
    command("fit", "--config", RUN / "config.yaml")
    assert losses() == falling(6)
    assert not list(RUN.glob("saved_config*"))
    command("fit", "--config", RUN / "config.yaml", "--trainer.max_epochs=1")
    assert (RUN / "config.yaml").read_text() == text
    assert losses() == falling(3)
    train(3)
    folders = RUN / "earlier_1", RUN / "earlier_2", RUN / "earlier_3", RUN
    assert [read_run(x).config["trainer"]["max_epochs"] for x in folders] == [2, 2, 1, 3]
