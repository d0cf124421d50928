"""``lr_scheduler.interval`` decides when a scheduler is stepped, and survives printing and resuming."""

from __future__ import annotations

import pickle
import re
from pathlib import Path

import pytest
import torch
import yaml
from support.descent import BATCHES_PER_EPOCH, Descent, Numbers, Witness
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR

from lightning_sgd._inputs.validation import NoEffectWarning
from lightning_sgd.cli.training import Preview
from lightning_sgd.study.configs import overridden, read_config

HALVING = "class_path: StepLR, init_args: {step_size: 1, gamma: 0.5}"
PER_STEP = f"{{{HALVING}, interval: step}}"
TWO_EPOCHS = (
    "--trainer.max_epochs=2",
    "--trainer.logger=false",
    "--trainer.enable_checkpointing=false",
)
NUM_STEPS = 2 * BATCHES_PER_EPOCH
FILES = {
    "plain.yaml": f"lr_scheduler: {{{HALVING}}}",
    "step.yaml": f"lr_scheduler: {PER_STEP}",
    "only.yaml": "lr_scheduler: {interval: step}",
    "dotted.yaml": "lr_scheduler.interval: step",
    "arguments.yaml": "lr_scheduler: {init_args: {gamma: 0.5}, interval: step}",
    "default.yaml": "lr_scheduler: {interval: null}",
    "other.yaml": "lr_scheduler: {class_path: ExponentialLR, init_args: {gamma: 0.5}}",
    "own.yaml": "lr_scheduler: {class_path: ChosenIntervalLR, init_args: {interval: step}}",
    "folder/outer.yaml": "lr_scheduler: inner.yaml",
    "folder/inner.yaml": PER_STEP,
}


@pytest.fixture
def files(command):
    Path("folder").mkdir()
    for name, text in FILES.items():
        Path(name).write_text(text)


def printed(command, capsys, *words):
    capsys.readouterr()
    with pytest.raises(SystemExit) as stop:
        command(*words, "--print_config")
    assert stop.value.code == 0
    return capsys.readouterr().out


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(
    ("words", "num_halvings"),
    [
        (["-c", "plain.yaml"], 2),
        (["-c", "step.yaml"], NUM_STEPS),
        (["-c", "plain.yaml", "--lr_scheduler.interval", "step"], NUM_STEPS),
        (["-c", "plain.yaml", "-c", "only.yaml"], NUM_STEPS),
        (["-c", "plain.yaml", "-c", "dotted.yaml"], NUM_STEPS),
        (["-c", "plain.yaml", "-c", "arguments.yaml"], NUM_STEPS),
        (["-c", "step.yaml", "--lr_scheduler.interval=epoch"], 2),
        (["-c", "step.yaml", "-c", "default.yaml"], 2),
        (["-c", "step.yaml", "--lr_scheduler.gamma=0.25"], 2 * NUM_STEPS),
        (["-c", "step.yaml", "-c", "other.yaml"], NUM_STEPS),
        (["-c", "step.yaml", "--lr_scheduler=ExponentialLR"], NUM_STEPS),
        (["-c", "own.yaml"], NUM_STEPS),
        (["-c", "own.yaml", "-c", "plain.yaml"], 2),
        (["-c", "own.yaml", "-c", "step.yaml"], NUM_STEPS),
        (["-c", "own.yaml", "--lr_scheduler=ExponentialLR", "--lr_scheduler.gamma=0.5"], 2),
        (["-c", "folder/outer.yaml"], NUM_STEPS),
        (["--lr_scheduler", "folder/inner.yaml"], NUM_STEPS),
        (["--lr_scheduler", PER_STEP], NUM_STEPS),
        (["--lr_scheduler.interval=step", "-c", "plain.yaml"], NUM_STEPS),
        (["--lr_scheduler=EveryFewLR", "--lr_scheduler.interval=2"], 1),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else value,
)
def test_the_scheduler_is_stepped_at_the_interval(fit, words, num_halvings):
    fit(*words, *TWO_EPOCHS)
    assert Witness.lr == 0.5**num_halvings


@pytest.mark.usefixtures("files")
def test_the_config_overrides_the_attribute_of_a_scheduler(fit):
    fit(
        "-c", "plain.yaml", "--lr_scheduler=PerStepLR", "--lr_scheduler.interval=epoch", *TWO_EPOCHS
    )
    assert Witness.lr == 0.5**2


@pytest.mark.usefixtures("files")
def test_the_printed_config_has_it_beside_the_class_and_only_if_it_was_set(command, capsys):
    words = "fit", "--model=Descent", "--optimizer=SGD"
    text = printed(command, capsys, *words, "-c", "plain.yaml", "--lr_scheduler.interval=step")
    scheduler = yaml.safe_load(text)["lr_scheduler"]
    assert scheduler["interval"] == "step"
    assert "interval" not in scheduler["init_args"]
    Path("printed.yaml").write_text(text)
    assert printed(command, capsys, "fit", "-c", "printed.yaml") == text

    default = yaml.safe_load(printed(command, capsys, *words, "-c", "plain.yaml"))
    assert default["lr_scheduler"] == {key: scheduler[key] for key in ("class_path", "init_args")}

    own = "--lr_scheduler=EveryFewLR", "--lr_scheduler.interval=2"
    scheduler = yaml.safe_load(printed(command, capsys, *words, *own))["lr_scheduler"]
    assert scheduler["init_args"] == {"interval": 2}


def code_of_the_guide(root, heading):
    page = (root / "docs/command_line.md").read_text(encoding="utf-8")
    section = page.partition(heading)[2].partition("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)


def weight_in_torch(config, num_steps):
    """Train the loss w in a plain loop."""
    weight = torch.zeros((), requires_grad=True)
    optimizer = torch.optim.AdamW([weight], **config["optimizer"]["init_args"])
    warm_up = LinearLR(optimizer, 1 / 101, total_iters=100)
    scheduler = SequentialLR(optimizer, [warm_up, CosineAnnealingLR(optimizer, 900, 3e-4)], [100])
    for _ in range(num_steps):
        weight.grad = torch.ones(())
        optimizer.step()
        scheduler.step()
    return weight.item()


@pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists and is not empty")
def test_a_run_resumes_from_its_saved_config_at_the_interval(fit, files, command, capsys):
    fit("-c", "step.yaml", "--trainer.max_steps=3", "--trainer.logger=false")
    (first,) = Path("checkpoints").iterdir()
    saved = "lightning_logs/config.yaml"
    assert yaml.safe_load(Path(saved).read_text())["lr_scheduler"]["interval"] == "step"
    command("fit", "-c", saved, "--ckpt_path", first, "--trainer.max_steps=6")
    (last,) = Path("checkpoints").glob("*step=6.ckpt")
    assert torch.load(last)["state_dict"]["w"].item() == -sum(0.5**step for step in range(6))
    command("test", "-c", saved, "--ckpt_path", last)
    assert "test/w" in capsys.readouterr().out


@pytest.mark.usefixtures("command")
def test_the_warm_up_of_the_guide_trains_as_in_torch_under_the_cli_of_the_guide(root):
    (text, *_) = code_of_the_guide(root, "## Learning rate schedules")
    (code,) = code_of_the_guide(root, "## Your own LightningCLI")
    config = yaml.safe_load(text)
    config["trainer"] |= {"logger": False, "accelerator": "cpu", "enable_checkpointing": False}
    config["trainer"] |= {"enable_progress_bar": False, "limit_val_batches": 0}
    names = {"__name__": "guide"}
    exec(code, names)
    cli = names["MyCLI"](Descent, Numbers, args=config | {"seed_everything": 0}, run=False)
    cli.trainer.fit(cli.model, cli.datamodule)
    assert cli.model.w.item() == pytest.approx(weight_in_torch(config, 1000), rel=1e-6)


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(
    ("scheduler", "line"),
    [
        (
            f"{{{HALVING}, interval: batch}}",
            "invalid value 'batch' for key 'lr_scheduler.interval' in bad.yaml: expected ",
        ),
        (
            f"{{{HALVING}, intervall: step}}",
            "unknown key 'lr_scheduler.intervall' in bad.yaml: did you mean 'lr_scheduler.interval'?",
        ),
        (
            "{interval: step}",
            "key 'lr_scheduler.interval' in bad.yaml is given without a class: name it in 'lr_scheduler.class_path'",
        ),
        (
            "{class_path: StepLR, interval: step, init_args: {step_size: many}}",
            "invalid value 'many' for key 'lr_scheduler.init_args.step_size' in bad.yaml: expected int",
        ),
    ],
)
def test_a_mistake_is_named_in_one_line(complaint, scheduler, line):
    Path("bad.yaml").write_text(f"lr_scheduler: {scheduler}")
    words = "fit", "--model=Descent", "--optimizer=SGD", "--seed_everything=0", "-c", "bad.yaml"
    assert complaint(*words).startswith(line)


@pytest.mark.parametrize(
    ("name", "expected"), [("interval", "'step', 'epoch'"), ("total_iters", "int")]
)
def test_a_wrong_option_names_what_is_expected(complaint, name, expected):
    line = complaint(
        "fit", "--model=Descent", "--lr_scheduler=LinearLR", f"--lr_scheduler.{name}=x"
    )
    assert line.startswith(f"invalid value 'x' for option '--lr_scheduler.{name}': expected ")
    assert expected in line


def test_the_help_of_a_scheduler_lists_it(command, capsys):
    with pytest.raises(SystemExit):
        command("fit", "--lr_scheduler.help", "LinearLR")
    assert re.search(r"--lr_scheduler\.(init_args\.)?interval", capsys.readouterr().out)


@pytest.mark.usefixtures("files")
def test_a_scheduler_without_an_optimizer_warns():
    with pytest.warns(NoEffectWarning, match="`lr_scheduler` has no effect without `optimizer`"):
        Preview("fit", "--model=BoringModel", "--seed_everything=0", "-c", "step.yaml")


@pytest.mark.usefixtures("files")
def test_a_study_keeps_and_overrides_it(fit):
    Path("study.yaml").write_text(f"model: Descent\n{FILES['step.yaml']}")
    config = read_config(Path("study.yaml"))
    for overrides, num_halvings in ({}, NUM_STEPS), ({"lr_scheduler.interval": "epoch"}, 2):
        Path("run.yaml").write_text(yaml.safe_dump(overridden(config, overrides)))
        fit("-c", "run.yaml", *TWO_EPOCHS)
        assert Witness.lr == 0.5**num_halvings


@pytest.mark.usefixtures("files")
def test_the_callback_that_saves_the_config_can_be_pickled():
    built = Preview(
        "fit", "--model=Descent", "--optimizer=SGD", "--seed_everything=0", "-c", "step.yaml"
    )
    (saver,) = (each for each in built.trainer.callbacks if hasattr(each, "parser"))
    copy = pickle.loads(pickle.dumps(saver))
    assert yaml.safe_load(copy.parser.dump(copy.config))["lr_scheduler"]["interval"] == "step"
