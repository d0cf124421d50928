"""Parameter groups in a config: of our command, and of a LightningCLI that users build with the mixin."""

from __future__ import annotations

import copy
import json
import logging
import sys
from pathlib import Path

import pytest
import torch
import yaml
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.cli import LightningCLI

from lightning_sgd import DigitsClassifier, DigitsDataModule, MaSS, NoEffectWarning
from lightning_sgd.cli import ParamGroupsMixin

SETTINGS = r"""
seed_everything: 0
optimizer:
  class_path: torch.optim.AdamW
  init_args: {lr: 0.01, weight_decay: 0.5}
param_groups:
- params: ^net\.1\.
  lr: 1e-3
  betas: [0.8, 0.9]
decay_norms_and_biases: false
model: {class_path: lightning_sgd.DigitsClassifier}
data: {class_path: lightning_sgd.DigitsDataModule}
trainer:
  max_steps: 4
  limit_val_batches: 0
  accelerator: cpu
  enable_progress_bar: false
  enable_model_summary: false
  enable_checkpointing: false
  log_every_n_steps: 1
  logger: {class_path: CSVLogger, init_args: {save_dir: runs, name: groups, version: ''}}
"""


class Mine(ParamGroupsMixin, LightningCLI):
    """What a user has: options of their own, and no call of the base."""

    def add_arguments_to_parser(self, parser):
        parser.add_argument("--mine", default=1)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "groups.yaml"
    path.write_text(SETTINGS)
    return path


@pytest.fixture
def build(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py"])
    quiet = ["--trainer.accelerator=cpu", "--trainer.logger=false"]

    def run(*words, cli=Mine, model=DigitsClassifier):
        args = [*quiet, *words]
        return cli(model, DigitsDataModule, args=args, run=False, seed_everything_default=0)

    return run


@pytest.mark.usefixtures("verbose")
def test_a_config_trains_as_groups_written_by_hand(file, command, caplog):
    class ByHand(DigitsClassifier):
        def configure_optimizers(self):
            first, last = self.net[1], self.net[3]
            own = {"lr": 1e-3, "betas": (0.8, 0.9)}
            groups = [
                {"params": [first.weight], **own},
                {"params": [first.bias], **own, "weight_decay": 0},
                {"params": [last.weight]},
                {"params": [last.bias], "weight_decay": 0},
            ]
            return torch.optim.AdamW(groups, lr=0.01, weight_decay=0.5)

    with caplog.at_level(logging.INFO, "lightning.pytorch.utilities.rank_zero"):
        command("fit", "--config", file, "--trainer.enable_checkpointing=true")
    line = (
        "AdamW has 4 groups: 1 tensor (net.1.weight) with lr 0.001, betas [0.8, 0.9]; 1 tensor (net.1.bias) with "
        "lr 0.001, betas [0.8, 0.9], weight_decay 0; 1 tensor (net.3.weight) with the settings of the optimizer; "
        "1 tensor (net.3.bias) with weight_decay 0."
    )
    assert any(f"param_groups: {line}" in text for text in caplog.messages)
    findings = json.loads(Path("runs/groups/findings.json").read_text())
    assert findings["plugins"]["param_groups"]["start"] == line

    torch.manual_seed(0)
    model = ByHand()
    settings = yaml.safe_load(file.read_text())["trainer"] | {"logger": False}
    Trainer(**settings).fit(model, datamodule=DigitsDataModule())
    (saved,) = Path("runs").rglob("*.ckpt")
    trained = torch.load(saved, weights_only=True)["state_dict"]
    assert all(torch.equal(trained[key], value) for key, value in model.state_dict().items())


def test_the_printed_config_is_the_config(file, command, capsys, tmp_path):
    printed = []
    for _ in range(2):
        with pytest.raises(SystemExit):
            command("fit", "--config", file, "--print_config")
        printed.append(capsys.readouterr().out)
        file = tmp_path / "again.yaml"
        file.write_text(printed[0])
    assert printed[0] == printed[1]
    groups = yaml.safe_load(printed[0])["param_groups"]
    assert groups == [{"params": r"^net\.1\.", "lr": 1e-3, "betas": [0.8, 0.9]}]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (
            ["--param_groups=[{params: nett}]"],
            "a pattern that matches a parameter, got 'nett'. The nearest names are net.1.weight, net.3.weight.",
        ),
        (
            ["--param_groups=[{params: net.1, momentum: 0.5}]"],
            (
                "Expected `param_groups` to be settings of AdamW, got `momentum`. "
                "Valid settings: lr, betas, eps, weight_decay, "
            ),
        ),
        (
            [
                "--lr_scheduler=OneCycleLR",
                "--lr_scheduler.max_lr=0.1",
                "--lr_scheduler.total_steps=4",
            ],
            (
                "got OneCycleLR with a single learning rate. Pass a list with one value per group, "
                "such as `max_lr: [0.001,"
            ),
        ),
    ],
)
def test_what_would_have_no_effect_is_refused_in_one_line(file, complaint, words, line, caplog):
    caplog.set_level(logging.ERROR)
    assert line in complaint("fit", "--config", file, *words)


def test_a_schedule_may_have_a_rate_for_every_group(build):
    cli = build(
        *("--optimizer=MaSS", "--optimizer.lr=0.1", "--param_groups=[{params: net.1, lr: 0.2}]"),
        *("--lr_scheduler=OneCycleLR", "--lr_scheduler.max_lr=[0.2, 0.1]"),
        *("--lr_scheduler.total_steps=5", "--lr_scheduler.cycle_momentum=false", "--mine=2"),
    )
    configure = cli.model.configure_optimizers
    cli.model.trainer = cli.trainer
    (optimizer,), (scheduler,) = configure()
    assert type(optimizer) is MaSS
    assert scheduler.get_last_lr() == pytest.approx([0.2 / 25, 0.1 / 25])


def test_the_optimizer_may_be_a_class_that_the_command_line_fixes(build):
    class Fixed(Mine):
        def add_arguments_to_parser(self, parser):
            parser.add_optimizer_args(torch.optim.SGD, "descent")

    cli = build("--descent.lr=1", "--param_groups=[{params: weight, lr: 2}]", cli=Fixed)
    cli.model.trainer = cli.trainer
    optimizer = cli.model.configure_optimizers()
    assert [group["lr"] for group in optimizer.param_groups] == [2, 1]
    # The model is the user's again, and may be copied and pickled.
    assert "parameters" not in vars(cli.model)
    assert len(list(copy.deepcopy(cli.model).parameters())) == 4


def test_groups_without_an_optimizer_are_refused(build):
    with pytest.raises(
        ValueError, match="`param_groups` to be used together with `optimizer`, got no"
    ):
        build("--param_groups=[{params: weight, lr: 2}]")


def test_no_decay_where_there_is_none_warns(build):
    with pytest.warns(NoEffectWarning, match="SGD has no weight decay here"):
        build("--optimizer=SGD", "--optimizer.lr=1", "--decay_norms_and_biases=false")


def test_without_groups_nothing_changes(build):
    cli = build("--optimizer=SGD", "--optimizer.lr=1")
    assert len(cli.model.configure_optimizers().param_groups) == 1
    assert isinstance(cli.model, LightningModule)


class Words(LightningModule):
    """The layers that the page names."""

    def __init__(self):
        super().__init__()
        self.embed, self.backbone = torch.nn.Embedding(9, 4), torch.nn.Linear(4, 4)
        self.head = torch.nn.Linear(4, 9)

    def training_step(self, batch):
        return self.head(self.backbone(self.embed(batch))).sum()


def test_the_page_shows_what_its_lines_do(build, root, tmp_path, caplog):
    page = (root / "docs" / "command_line.md").read_text().partition("## Parameter groups")[2]
    lines, told = (page.split(f"```{kind}\n", 1)[1].split("```", 1)[0] for kind in ("yaml", "text"))
    (tmp_path / "page.yaml").write_text(lines)
    quiet = ["--trainer.enable_checkpointing=false", f"--trainer.default_root_dir={tmp_path}"]
    cli = build(f"--config={tmp_path / 'page.yaml'}", "--trainer.max_steps=1", *quiet, model=Words)
    caplog.set_level(logging.INFO, "lightning.pytorch.utilities.rank_zero")
    cli.trainer.fit(cli.model, torch.utils.data.DataLoader([0]))
    assert told.rstrip() in caplog.messages


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        (
            "--optimizer.blocks=[[net.3.weight, net.3.bias]]",
            [["net.1.weight", "net.1.bias", "net.3.weight", "net.3.bias"]],
        ),
        (
            "--param_groups=[{params: net.3, blocks: [[net.3.weight]]}]",
            [["net.1.weight", "net.1.bias"], ["net.3.weight", "net.3.bias"]],
        ),
        ("--optimizer.blocks=layer", [[]]),
    ],
)
def test_an_optimizer_gets_names_only_if_its_blocks_list_them(build, tmp_path, option, expected):
    quiet = ["--trainer.enable_checkpointing=false", "--trainer.limit_val_batches=0"]
    quiet.append(f"--trainer.default_root_dir={tmp_path}")
    cli = build("--optimizer=lightning_sgd.MLBFGS", option, "--trainer.max_steps=2", *quiet)
    model = cli.model
    cli.trainer.fit(model, cli.datamodule)
    (optimizer,) = cli.trainer.optimizers
    assert sorted(group.get("param_names", []) for group in optimizer.param_groups) == expected
    assert all(isinstance(param, torch.Tensor) for param in model.parameters())


def test_names_do_not_add_parameters_that_the_model_withholds(build):
    class OnlyHead(DigitsClassifier):
        def parameters(self, recurse=True):
            return self.net[3].parameters(recurse)

    options = "--optimizer=lightning_sgd.MLBFGS", "--optimizer.blocks=[[net.3.weight]]"
    (group,) = build(*options, model=OnlyHead).model.configure_optimizers().param_groups
    assert group["param_names"] == ["net.3.weight", "net.3.bias"]


class BuildsLate(DigitsClassifier):
    """Has other parameters after ``configure_model``, as with FSDP2."""

    def configure_model(self):
        self.net = copy.deepcopy(self.net)
        self.late = torch.nn.Linear(1, 1)


class BuildsInSetup(DigitsClassifier):
    def setup(self, stage):
        BuildsLate.configure_model(self)


@pytest.mark.parametrize(
    ("model", "groups"),
    [(BuildsLate, None), (BuildsLate, [{"params": "^late", "lr": 0.5}]), (BuildsInSetup, None)],
)
def test_the_optimizer_holds_the_parameters_that_hooks_have_created(build, tmp_path, model, groups):
    words = ["--optimizer=SGD", "--lr_scheduler=ExponentialLR", "--lr_scheduler.gamma=0.5"]
    words += ["--trainer.max_steps=1", "--trainer.enable_checkpointing=false"]
    words += [f"--trainer.default_root_dir={tmp_path}"]
    cli = build(*words, f"--param_groups={json.dumps(groups)}", model=model)
    cli.trainer.fit(cli.model, datamodule=cli.datamodule)
    (optimizer,) = cli.trainer.optimizers
    held = {param for group in optimizer.param_groups for param in group["params"]}
    assert held == set(cli.model.parameters())
    assert cli.trainer.lr_scheduler_configs[0].scheduler.optimizer is optimizer


def test_a_plateau_scheduler_keeps_the_ratio_of_the_rates(build):
    words = [
        "--optimizer=SGD",
        "--optimizer.lr=1",
        '--param_groups=[{"params": "bias", "lr": 0.1}]',
    ]
    words += ["--lr_scheduler=lightning.pytorch.cli.ReduceLROnPlateau", "--lr_scheduler.monitor=a"]
    cli = build(*words, "--lr_scheduler.patience=0", "--lr_scheduler.factor=0.5")
    cli.model.trainer = cli.trainer
    made = cli.model.configure_optimizers()
    for _ in range(2):
        made["lr_scheduler"]["scheduler"].step(1.0)
    assert sorted(group["lr"] for group in made["optimizer"].param_groups) == [0.05, 0.5]
