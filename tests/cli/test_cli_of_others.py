"""Command lines that users build from Lightning's own LightningCLI, with our classes in them."""

from __future__ import annotations

import importlib
import json
import sys

import pytest
import torch
import yaml
from lightning.pytorch import LightningDataModule, LightningModule
from lightning.pytorch.cli import LightningCLI, LRSchedulerCallable, OptimizerCallable
from torch.optim.lr_scheduler import ConstantLR, OneCycleLR

from lightning_sgd import (
    TRSGD,
    BiasedSGDLR,
    CriticalBatchSizeMonitor,
    DigitsClassifier,
    DigitsDataModule,
    DiminishingLR,
    MaSS,
    RankMonitor,
    TRAdam,
)

# YAML 1.1 takes 1e-3 for text, and JSON files may hold text as well.
SETTINGS = """
model:
  optimizer: {class_path: lightning_sgd.TRAdam, init_args: {lr: 1e-3, weight_decay: 1e-5}}
  scheduler:
    class_path: lightning_sgd.BiasedSGDLR
    init_args: {U0: 1e-1, problem: {m: 1e-2, L: 1e0, G2: 1e-3}}
data: {batch_size: 16}
trainer: {accelerator: cpu, logger: false, enable_progress_bar: false}
"""
QUIET = ["--trainer.accelerator=cpu", "--trainer.logger=false"]
MODES = ["yaml", "json", "omegaconf"]


class Configured(LightningModule):
    """Takes its optimizer as a function of the parameters, as Lightning's documentation suggests.

    Args:
        optimizer: Makes the optimizer.
        scheduler: Makes the schedule.
        batch_size: A number that another part of the config gives.
    """

    def __init__(
        self,
        optimizer: OptimizerCallable = torch.optim.SGD,
        scheduler: LRSchedulerCallable = ConstantLR,
        batch_size: int = 1,
    ) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(64, 10)
        self.optimizer, self.scheduler, self.batch_size = optimizer, scheduler, batch_size

    def built(self):
        optimizer = self.optimizer(self.parameters())
        return optimizer, self.scheduler(optimizer)


@pytest.fixture
def build(tmp_path, monkeypatch):
    """Build what a command line names, without training."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py"])

    def run(*words, model=Configured, data=DigitsDataModule, cli=LightningCLI, **settings):
        settings.setdefault("auto_configure_optimizers", model is not Configured)
        return cli(model, data, args=[*words], run=False, seed_everything_default=0, **settings)

    return run


def write(folder, mode):
    """The settings as a file of this mode."""
    if mode == "omegaconf":
        importlib.import_module(mode)  # jsonargparse would only call the mode unknown
    file = folder / ("settings.json" if mode == "json" else "settings.yaml")
    file.write_text(json.dumps(yaml.safe_load(SETTINGS)) if mode == "json" else SETTINGS)
    return str(file)


def test_optimizer_and_schedule_may_be_functions_of_a_module(build):
    cli = build(
        *("--model.optimizer=lightning_sgd.MaSS", "--model.optimizer.lr=1e-3"),
        *("--model.optimizer.kappa_tilde=3", "--model.scheduler=lightning_sgd.DiminishingLR"),
        *("--model.scheduler.mu=1e-1", "--model.scheduler.L=1", *QUIET),
    )
    with pytest.warns(UserWarning, match="This schedule assumes plain SGD"):
        optimizer, scheduler = cli.model.built()
    assert type(optimizer) is MaSS
    assert type(scheduler) is DiminishingLR
    assert optimizer.param_groups[0]["kappa_tilde"] == 3
    assert optimizer.param_groups[0]["initial_lr"] == 1e-3
    assert scheduler.get_last_lr() == [0.5]


@pytest.mark.parametrize("mode", MODES)
def test_every_parser_mode_reads_the_same_settings(build, tmp_path, mode):
    file = write(tmp_path, mode)
    cli = build("--config", file, parser_kwargs={"parser_mode": mode})
    with pytest.warns(UserWarning, match="This schedule assumes plain SGD"):
        optimizer, scheduler = cli.model.built()
    assert type(optimizer) is TRAdam
    assert type(scheduler) is BiasedSGDLR
    group = optimizer.param_groups[0]
    assert [group["initial_lr"], group["weight_decay"]] == [1e-3, 1e-5]
    assert [scheduler.U0, scheduler.problem.m] == [0.1, 0.01]
    assert cli.datamodule.batch_size == 16


def test_a_json_file_is_a_config_in_the_ordinary_mode(build, tmp_path):
    cli = build("--config", write(tmp_path, "json"))
    assert cli.model.optimizer(cli.model.parameters()).defaults["lr"] == 1e-3


@pytest.mark.parametrize("mode", MODES)
def test_the_printed_config_is_the_config_in_every_mode(build, tmp_path, capsys, mode):
    file, printed = write(tmp_path, mode), []
    for _ in range(2):
        with pytest.raises(SystemExit) as stop:
            build("--config", file, "--print_config", parser_kwargs={"parser_mode": mode})
        assert stop.value.code == 0
        printed.append(capsys.readouterr().out)
        (tmp_path / "again").write_text(printed[0])
        file = str(tmp_path / "again")
    assert printed[0] == printed[1]
    chosen = yaml.safe_load(printed[0])["model"]
    assert chosen["optimizer"]["class_path"] == "lightning_sgd.TRAdam"
    assert chosen["optimizer"]["init_args"]["lr"] == 1e-3
    assert chosen["scheduler"]["init_args"]["problem"]["m"] == 0.01


def test_linked_settings_reach_callback_and_schedule(build):
    # The batch size stands once, with the data; the length of a schedule is that of the training.
    class Linked(LightningCLI):
        def add_arguments_to_parser(self, parser):
            parser.add_lightning_class_args(CriticalBatchSizeMonitor, "noise")
            parser.add_optimizer_args(MaSS)
            parser.add_lr_scheduler_args(OneCycleLR)
            parser.link_arguments("data.batch_size", "noise.batch_size")
            parser.link_arguments("data.batch_size", "model.batch_size")
            parser.link_arguments("trainer.max_steps", "lr_scheduler.total_steps")

    class Plain(LightningModule):
        def __init__(self, batch_size: int = 1) -> None:
            super().__init__()
            self.layer, self.batch_size = torch.nn.Linear(2, 2), batch_size

    cli = build(
        *("--data.batch_size=16", "--trainer.max_steps=7", "--lr_scheduler.max_lr=1e-1"),
        *("--lr_scheduler.cycle_momentum=false", *QUIET),
        model=Plain,
        cli=Linked,
    )
    assert cli.model.batch_size == 16
    assert cli.config.noise.batch_size == 16
    assert any(isinstance(c, CriticalBatchSizeMonitor) for c in cli.trainer.callbacks)
    [optimizer], [scheduler] = cli.model.configure_optimizers()
    assert type(optimizer) is MaSS
    assert scheduler.total_steps == 7


def test_model_and_data_may_be_named_by_their_bare_names(build):
    cli = build(
        *("--model=DigitsClassifier", "--data=DigitsDataModule", "--data.batch_size=16"),
        *("--optimizer=TRSGD", "--optimizer.lr=1e-3", "--trainer.callbacks+=RankMonitor"),
        *("--trainer.callbacks.max_overhead=1e-2", *QUIET),
        model=LightningModule,
        data=LightningDataModule,
        subclass_mode_model=True,
        subclass_mode_data=True,
    )
    assert type(cli.model) is DigitsClassifier
    assert type(cli.datamodule) is DigitsDataModule
    assert any(isinstance(callback, RankMonitor) for callback in cli.trainer.callbacks)
    optimizer = cli.model.configure_optimizers()
    assert type(optimizer) is TRSGD
    assert optimizer.defaults["lr"] == 1e-3


@pytest.mark.parametrize(
    ("word", "complaint"),
    [
        ("--model.scheduler.form=dobling", "'smooth', 'doubling'"),
        ("--model.optimizer.lr=fast", "Given value: fast"),
        ("--model.optimizer.foreach=maybe", "maybe"),
    ],
)
def test_a_wrong_value_is_refused_before_anything_is_built(build, capsys, word, complaint):
    with pytest.raises(SystemExit) as stop:
        build(
            *(
                "--model.optimizer=lightning_sgd.MaSS",
                "--model.scheduler=lightning_sgd.DiminishingLR",
            ),
            *("--model.scheduler.mu=1", "--model.scheduler.L=1", word),
        )
    assert stop.value.code == 2
    assert complaint in capsys.readouterr().err
