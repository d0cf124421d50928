"""What the command adds to LightningCLI: a test after training, scheduler intervals, configs that can be fed back."""

from __future__ import annotations

import csv
from pathlib import Path

import pytest
import torch
import yaml
from support.descent import BATCHES_PER_EPOCH, Witness

KEEP_BEST = (
    "--trainer.callbacks+=ModelCheckpoint",
    "--trainer.callbacks.monitor=val/loss",
    "--trainer.callbacks.filename=best",
)
LOG = (
    *("--trainer.logger", "CSVLogger", "--trainer.logger.save_dir", "runs"),
    *("--trainer.logger.name", "descent"),
)


def logged(name, folder="runs/descent/version_0"):
    with (Path(folder) / "metrics.csv").open() as file:
        return [float(row[name]) for row in csv.DictReader(file) if row.get(name)]


def config(folder="runs/descent/version_0"):
    return yaml.safe_load((Path(folder) / "config.yaml").read_text())


PLAIN = ("--trainer.callbacks+=ModelCheckpoint", "--trainer.callbacks.filename=last")


@pytest.mark.parametrize("other", [(), PLAIN], ids=["alone", "beside the last"])
def test_the_test_uses_the_best_checkpoint_and_the_same_log(fit, other):
    # w falls by 3 an epoch: -3, -6, -9, -12; the validation loss |w + 6| is best after the second.
    words = "--model.target=-6", "--trainer.max_epochs", "4", "--test_after_fit", "true"
    fit(*words, *LOG, *other, *KEEP_BEST)
    assert logged("val/loss") == [3, 0, 3, 6]
    assert logged("test/w") == [-6]


def test_without_a_checkpoint_the_last_weights_are_tested(fit):
    none = ("--trainer.enable_checkpointing", "false")
    fit("--model.target=-6", "--trainer.max_epochs", "4", "--test_after_fit", "true", *LOG, *none)
    assert logged("test/w") == [-12]


def test_nothing_is_tested_unless_asked_for(fit):
    fit("--trainer.max_epochs", "1", *LOG)
    assert logged("test/w") == []
    assert "test_after_fit" not in config()


@pytest.mark.parametrize(
    ("words", "missing"),
    [
        ("--model Untested --data Numbers", "a test_step, and Untested has none"),
        ("--model Descent --data TrainingOnly", "a test_dataloader, and TrainingOnly has none"),
        ("--model Descent", "a test_dataloader, and Descent has none"),
    ],
)
def test_a_test_that_cannot_be_made_is_refused_before_training(command, capsys, words, missing):
    # After hours of training would be the wrong time to find out.
    with pytest.raises(SystemExit) as stop:
        command(
            "fit",
            *words.split(),
            "--seed_everything",
            "0",
            "--test_after_fit",
            "true",
            "--optimizer",
            "SGD",
        )
    assert stop.value.code == 2
    assert missing in capsys.readouterr().err.splitlines()[-1]


def test_what_is_refused_before_the_first_batch_is_a_mistake(fit, capsys):
    """The strategy knows the number of ranks only then."""
    strategy = ("--trainer.strategy", "ByzantineStrategy", "--trainer.strategy.num_byzantine", "1")
    with pytest.raises(SystemExit) as stop:
        fit("--trainer.max_epochs", "1", "--trainer.logger", "false", *strategy)
    assert stop.value.code == 2
    said = capsys.readouterr().err.splitlines()[-1]
    assert "error: Expected `num_byzantine` to be less than half of 1 ranks, got 1. Use" in said


def test_an_error_while_training_keeps_its_traceback(fit):
    # One line would hide where training failed.
    with pytest.raises(ValueError, match="Expected `step` to be another, got 1"):
        fit("--model.failing_step", "1", "--trainer.max_epochs", "1", "--trainer.logger", "false")


@pytest.mark.parametrize("save_dir", ["null", "."], ids=["database", "shared folder"])
def test_each_run_of_a_tracker_keeps_its_config(fit, save_dir):
    tracker = "--trainer.logger=support.descent.Tracker", f"--trainer.logger.save_dir={save_dir}"
    for epochs in (1, 2):
        fit(*tracker, f"--trainer.logger.version={epochs}", f"--trainer.max_epochs={epochs}")
    assert [config(f"project/version_{k}")["trainer"]["max_epochs"] for k in (1, 2)] == [1, 2]


@pytest.mark.filterwarnings("ignore:.*exists and is not empty:UserWarning")
def test_a_resumed_training_keeps_the_log_of_its_beginning(fit):
    here = (*LOG, "--trainer.logger.version", "", "--trainer.max_epochs", "2")
    keep_all = ("--trainer.callbacks+=ModelCheckpoint", "--trainer.callbacks.save_top_k=-1")
    fit(*here, *keep_all)
    folder = Path("runs/descent")

    def rows():
        with (folder / "metrics.csv").open() as file:
            return list(csv.DictReader(file))

    whole, (first, _) = rows(), sorted(folder.glob("checkpoints/*.ckpt"))
    fit(*here, "--ckpt_path", first)
    assert rows() == whole


@pytest.mark.parametrize("name", ["validate", "test", "predict"])
def test_a_config_saved_by_fit_serves_the_other_commands_and_its_log_stays(fit, command, name):
    here = (*LOG, "--trainer.logger.version", "", "--trainer.max_epochs", "1")
    fit("--test_after_fit", "true", *here)
    folder = Path("runs/descent")
    before = {file: file.read_bytes() for file in folder.glob("*.*")}
    assert {file.name for file in before} >= {"metrics.csv", "config.yaml"}
    (saved,) = folder.glob("checkpoints/*.ckpt")
    words = ("--ckpt_path", saved, "--trainer.limit_test_batches", "1")
    command(name, "--config", folder / "config.yaml", *words)
    assert {file: file.read_bytes() for file in folder.glob("*.*")} == before
    assert config(folder / name / "version_0")["trainer"]["limit_test_batches"] == 1


@pytest.mark.parametrize(
    ("scheduler", "halvings"), [("PerStepLR", 2 * BATCHES_PER_EPOCH), ("StepLR", 2)]
)
def test_a_scheduler_is_stepped_at_the_interval_that_it_asks_for(fit, scheduler, halvings):
    fit(
        *("--lr_scheduler", scheduler, "--lr_scheduler.step_size", "1"),
        *("--lr_scheduler.gamma", "0.5", "--trainer.max_epochs", "2", "--trainer.logger", "false"),
    )
    assert Witness.lr == 0.5**halvings


def test_reduce_on_plateau_watches_its_metric(fit):
    # |w - 0| grows from 3 to 6 to 7.5: no improvement after the first epoch, so the rate halves twice.
    fit(
        *("--lr_scheduler", "ReduceLROnPlateau", "--lr_scheduler.monitor", "val/loss"),
        *("--lr_scheduler.patience", "0", "--lr_scheduler.factor", "0.5"),
        *("--trainer.max_epochs", "3", "--trainer.logger", "false"),
    )
    assert Witness.lr == 0.25


@pytest.mark.parametrize(
    "model", ["BoringModel", "lightning.pytorch.demos.boring_classes.DemoModel"]
)
def test_lightnings_demo_models_are_known(command, capsys, model):
    with pytest.raises(SystemExit) as stop:
        command("fit", "--model", model, "--optimizer", "MaSS", "--print_config")
    assert stop.value.code == 0
    printed = yaml.safe_load(capsys.readouterr().out)
    assert printed["optimizer"]["class_path"] == "lightning_sgd.MaSS"
    assert printed["model"]["class_path"].startswith("lightning.pytorch.demos")


def test_the_help_of_a_class_names_its_arguments(command, capsys):
    with pytest.raises(SystemExit) as stop:
        command("fit", "--optimizer.help", "MaSS")
    assert stop.value.code == 0
    assert "--optimizer.kappa_tilde" in capsys.readouterr().out


@pytest.mark.filterwarnings("ignore:.*callbacks used to create the checkpoint:UserWarning")
@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
def test_the_average_of_a_checkpoint_is_tested(fit, command):
    # w falls from 0 to -6; the config of the test does not know the callback.
    keep = ("--trainer.callbacks+=TailAveraging", "--trainer.callbacks.start=0")
    keep += ("--trainer.callbacks.keep_average=false",)
    fit("--trainer.max_epochs", "2", *LOG, *keep, *KEEP_BEST[:1])
    checkpoint = next(Path().rglob("*.ckpt"))
    for name, words in {"average": ("--use", "average"), "trained": ()}.items():
        log = (*LOG, "--trainer.logger.version", name)
        given = ["--model", "Descent", "--data", "Numbers", "--trainer.accelerator", "cpu"]
        command("test", *given, "--ckpt_path", checkpoint, *log, *words)
    assert logged("test/w", "runs/descent/average") == [-3.5]
    assert logged("test/w", "runs/descent/trained") == [-6]


@pytest.mark.filterwarnings("ignore:.*callbacks used to create the checkpoint:UserWarning")
@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
@pytest.mark.filterwarnings("ignore:Experiment logs directory:UserWarning")
def test_a_test_leaves_the_metrics_of_the_training(fit, command):
    # With the same config, whose log has one folder.
    log = (*LOG, "--trainer.logger.version", "same")
    fit("--trainer.max_epochs", "2", *log, *KEEP_BEST[:1])
    trained = logged("val/loss", "runs/descent/same")
    given = ["--model", "Descent", "--data", "Numbers", "--trainer.accelerator", "cpu", *log]
    command("test", *given, "--ckpt_path", next(Path().rglob("*.ckpt")))
    assert logged("val/loss", "runs/descent/same") == trained != []
    assert logged("test/w", "runs/descent/same/test/version_0") == [-6]


@pytest.mark.parametrize(
    ("words", "message"),
    [((), "'--use average' needs a checkpoint"), (("--ckpt_path", "plain.ckpt"), "to be one with")],
)
def test_a_test_without_an_average_is_refused(complaint, words, message):
    torch.save({"pytorch-lightning_version": "2.6.0", "state_dict": {}}, "plain.ckpt")
    given = "--seed_everything 0 --model Descent --data Numbers --trainer.accelerator cpu"
    assert message in complaint("test", *given.split(), "--use", "average", *words)
