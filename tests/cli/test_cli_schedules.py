"""The default interval and length of a schedule, under the command and in a LightningCLI with the mixin."""

from __future__ import annotations

import copy
import logging
from pathlib import Path

import pytest
import torch
import yaml
from lightning.pytorch import Callback
from lightning.pytorch.cli import LightningArgumentParser, LightningCLI
from support.descent import BATCHES_PER_EPOCH, Numbers
from support.schedules import advance, sgd
from torch.optim.lr_scheduler import CyclicLR, OneCycleLR
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd import ParamGroupsMixin, WarmupCosineLR

pytestmark = pytest.mark.filterwarnings(
    "ignore:Checkpoint directory .* is not empty",
    "ignore:The dirpath has changed",
    "ignore:You're resuming from a checkpoint that ended before the epoch ended",
)

CONFIG = f"""
seed_everything: 0
model: Descent
data: Numbers
optimizer: {{class_path: SGD, init_args: {{lr: 0.1}}}}
trainer:
  accelerator: cpu
  logger: {{class_path: CSVLogger, init_args: {{save_dir: runs}}}}
  log_every_n_steps: 1
  enable_progress_bar: false
  enable_model_summary: false
  callbacks:
    - {__name__}.Rates
    - class_path: ModelCheckpoint
      init_args: {{dirpath: saved, filename: "{{step}}", every_n_train_steps: 1, save_top_k: -1}}
"""
FOUR_EPOCHS = "--trainer.max_epochs=4"
NUM_STEPS = 4 * BATCHES_PER_EPOCH


class Rates(Callback):
    seen = None

    def on_train_start(self, trainer, pl_module):
        Rates.seen = []

    def on_before_optimizer_step(self, trainer, pl_module, optimizer):
        Rates.seen.append(optimizer.param_groups[0]["lr"])


class Mine(ParamGroupsMixin, LightningCLI): ...


class OwnParser(LightningArgumentParser): ...


@pytest.fixture(params=["command", "mixin"])
def train(request, command):
    """Train, and return the learning rate of each step."""
    Path("run.yaml").write_text(CONFIG)

    def run(*words, cli=None):
        args = ["fit", "--config=run.yaml", *words]
        if cli is None and request.param == "command":
            command(*args)
        else:
            (cli or Mine)(args=args, parser_class=OwnParser)
        return Rates.seen

    return run


def scheduler(cls, **settings):
    text = yaml.safe_dump({"class_path": cls.__name__, "init_args": settings})
    return f"--lr_scheduler={text}"


def in_torch(cls, interval, num_steps=NUM_STEPS, **settings):
    per_call = 1 if interval == "step" else BATCHES_PER_EPOCH
    rates = advance(cls(sgd(0.1), **settings), (num_steps - 1) // per_call)
    return [rates[step // per_call][0] for step in range(num_steps)]


def saved_config(version=0):
    return Path(f"runs/lightning_logs/version_{version}/config.yaml")


ONE_CYCLE = {"max_lr": 1.0, "cycle_momentum": False}
CYCLIC = {"base_lr": 0.1, **ONE_CYCLE}


@pytest.mark.parametrize(
    ("cls", "settings", "limit", "interval"),
    [
        (OneCycleLR, {"total_steps": 12}, FOUR_EPOCHS, "step"),
        (OneCycleLR, {"epochs": 4, "steps_per_epoch": 3}, FOUR_EPOCHS, "step"),
        (OneCycleLR, {"total_steps": 12}, "--trainer={max_steps: 12, max_epochs: 99}", "step"),
        (OneCycleLR, {"total_steps": 4}, FOUR_EPOCHS, "epoch"),
        (OneCycleLR, {"epochs": 5, "steps_per_epoch": 1}, FOUR_EPOCHS, "epoch"),
        (CyclicLR, {"step_size_up": 6}, FOUR_EPOCHS, "step"),
        (CyclicLR, {"step_size_up": 1}, "--trainer.max_steps=12", "step"),
        (CyclicLR, {"step_size_up": 2}, FOUR_EPOCHS, "epoch"),
    ],
)
def test_cycles_count_steps_unless_their_length_says_epochs(
    train, caplog, cls, settings, limit, interval
):
    caplog.set_level(logging.INFO, "lightning.pytorch.utilities.rank_zero")
    settings = settings | (CYCLIC if cls is CyclicLR else ONE_CYCLE)
    assert train(scheduler(cls, **settings), limit) == in_torch(cls, interval, **settings)
    assert ("is stepped every epoch, since" in caplog.text) == (interval == "epoch")
    # So that a plain LightningCLI rejects the config, instead of training differently.
    saved = yaml.safe_load(saved_config().read_text())["lr_scheduler"]
    assert saved.get("interval", "epoch") == interval


def test_a_cycle_that_would_end_before_the_run_is_rejected(train, capsys):
    words = scheduler(OneCycleLR, total_steps=10, **ONE_CYCLE), FOUR_EPOCHS
    with pytest.raises((SystemExit, ValueError)) as error:
        train(*words)
    assert "at least the 12 steps of the run, got 10" in f"{error.value}{capsys.readouterr().err}"
    assert not Path("saved").exists()
    expected = in_torch(OneCycleLR, "epoch", total_steps=10, **ONE_CYCLE)
    assert train(*words, "--lr_scheduler.interval=epoch") == expected


@pytest.mark.parametrize("step", [3, 7])
@pytest.mark.parametrize("interval", ["epoch", "step"])
def test_a_resumed_run_keeps_its_interval(train, interval, step):
    """Per epoch, the checkpoint is one of a plain LightningCLI, or of 0.7.0."""
    cls, settings = OneCycleLR, {"total_steps": 12, **ONE_CYCLE}
    first = {"cli": LightningCLI}
    if interval == "step":
        cls, settings = torch.optim.lr_scheduler.ExponentialLR, {"gamma": 0.5}
        first = {}
    words = scheduler(cls, **settings), FOUR_EPOCHS
    whole = train(*words, *["--lr_scheduler.interval=step"] * (interval == "step"), **first)
    assert whole == in_torch(cls, interval, **settings)
    assert train(*words, f"--ckpt_path=saved/step={step}.ckpt") == whole[step:]
    assert "interval" not in yaml.safe_load(saved_config(1).read_text())["lr_scheduler"]


@pytest.mark.parametrize(
    ("options", "num_steps"),
    [
        ([FOUR_EPOCHS], 12),
        (["--trainer.max_steps=10"], 10),
        ([FOUR_EPOCHS, "--trainer.accumulate_grad_batches=2"], 8),
        (
            [
                FOUR_EPOCHS,
                "--trainer.callbacks+=GradientAccumulationScheduler",
                "--trainer.callbacks.scheduling={2: 3}",
            ],
            8,
        ),
    ],
)
def test_the_warm_up_spans_the_run(train, options, num_steps):
    expected = in_torch(WarmupCosineLR, "step", num_steps, warmup_steps=0.3, total_steps=num_steps)
    assert train(scheduler(WarmupCosineLR, warmup_steps=0.3), *options) == expected


def test_the_warm_up_resumes_exactly_and_grows_with_the_run(train):
    words = scheduler(WarmupCosineLR, warmup_steps=2), FOUR_EPOCHS
    whole = train(*words)
    assert train(*words, "--ckpt_path=saved/step=5.ckpt") == whole[5:]
    assert train(*words, "--ckpt_path=saved/step=5.ckpt", "--trainer.max_steps=8") == whole[5:8]
    longer = in_torch(WarmupCosineLR, "step", 18, warmup_steps=2, total_steps=18)
    assert train(*words, "--ckpt_path=saved/step=12.ckpt", "--trainer.max_epochs=6") == longer[12:]


@pytest.mark.filterwarnings("ignore:.*will step itself")
def test_the_trial_of_a_finder_leaves_the_warm_up_as_it_was(train):
    words = scheduler(WarmupCosineLR, warmup_steps=2), FOUR_EPOCHS
    finder = "{update_attr: false, num_training_steps: 30, early_stop_threshold: null}"
    trial = f"--trainer.callbacks+={{class_path: LearningRateFinder, init_args: {finder}}}"
    expected = in_torch(WarmupCosineLR, "step", warmup_steps=2, total_steps=NUM_STEPS)
    assert train(*words, trial) == expected
    assert "_calls_itself" not in torch.load("saved/step=12.ckpt")["lr_schedulers"][0]


def test_a_run_may_be_shorter_than_its_warm_up(train):
    rates = train(scheduler(WarmupCosineLR, warmup_steps=99), "--trainer.max_steps=2")
    assert rates == pytest.approx([0.001, 0.002])


class TriesACopy(Callback):
    def on_fit_start(self, trainer, pl_module):
        copy.deepcopy(pl_module).configure_optimizers()


def test_the_optimizer_of_a_copy_leaves_the_warm_up_alone(train):
    words = scheduler(WarmupCosineLR, warmup_steps=2), f"--trainer.callbacks+={__name__}.TriesACopy"
    expected = in_torch(WarmupCosineLR, "step", warmup_steps=2, total_steps=NUM_STEPS)
    assert train(*words, FOUR_EPOCHS) == expected


class StepsEachStep(Callback):
    def on_fit_start(self, trainer, pl_module):
        trainer.lr_scheduler_configs[0].interval = "step"


def test_an_interval_that_a_callback_has_set_stays(train):
    cls = torch.optim.lr_scheduler.ExponentialLR
    words = scheduler(cls, gamma=0.5), f"--trainer.callbacks+={__name__}.StepsEachStep"
    assert train(*words, FOUR_EPOCHS) == in_torch(cls, "step", gamma=0.5)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(3))


class Streamed(Numbers):
    def train_dataloader(self):
        return DataLoader(Stream())


def test_a_run_of_unknown_length_needs_a_limit(train, capsys):
    words = scheduler(WarmupCosineLR, warmup_steps=2), f"--data={__name__}.Streamed", FOUR_EPOCHS
    with pytest.raises((SystemExit, ValueError)) as error:
        train(*words)
    assert "Set `trainer.max_steps`" in f"{error.value}{capsys.readouterr().err}"
    assert len(train(*words, "--trainer.max_steps=7")) == 7


@pytest.mark.parametrize("train", ["mixin"], indirect=True)
def test_a_cli_with_its_own_configure_optimizers_decides_unless_the_config_does(train):
    class Team(LightningCLI):
        @staticmethod
        def configure_optimizers(lightning_module, optimizer, lr_scheduler=None):
            return [optimizer], [lr_scheduler]

    class Both(ParamGroupsMixin, Team): ...

    settings = {"total_steps": 12, **ONE_CYCLE}
    words = scheduler(OneCycleLR, **settings), FOUR_EPOCHS
    assert train(*words, cli=Both) == in_torch(OneCycleLR, "epoch", **settings)
    given = "--lr_scheduler.interval=step"
    assert train(*words, given, cli=Both) == in_torch(OneCycleLR, "step", **settings)


@pytest.mark.parametrize("train", ["mixin"], indirect=True)
@pytest.mark.parametrize("is_fixed", [False, True])
def test_a_cli_may_name_the_option_fix_the_class_and_make_its_parsers(train, is_fixed):
    class Own(Mine):
        def init_parser(self, **kwargs):
            parser = OwnParser(**kwargs)
            parser.add_argument("--config", action="config")
            return parser

        def add_arguments_to_parser(self, parser):
            parser.add_lr_scheduler_args(OneCycleLR if is_fixed else (OneCycleLR,), "cycle")

    settings = {"total_steps": 12, **ONE_CYCLE}
    words = [FOUR_EPOCHS] if is_fixed else [FOUR_EPOCHS, "--cycle=OneCycleLR"]
    words += [f"--cycle.{key}={str(value).lower()}" for key, value in settings.items()]
    assert train(*words, cli=Own) == in_torch(OneCycleLR, "step", **settings)
    assert yaml.safe_load(saved_config().read_text())["cycle"]["interval"] == "step"
    given = "--cycle.interval=epoch"
    assert train(*words, given, cli=Own) == in_torch(OneCycleLR, "epoch", **settings)


def test_a_resumed_run_gives_the_rates_in_effect_and_names_what_is_ignored(train, caplog):
    words = scheduler(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5), FOUR_EPOCHS
    caplog.set_level(logging.INFO, "lightning.pytorch.utilities.rank_zero")
    train(*words)
    assert "optimizer:" not in caplog.text
    resumed = *words, "--ckpt_path=saved/step=7.ckpt"
    assert train(*resumed)[0] == 0.025
    assert "optimizer: SGD resumes with lr 0.025." in caplog.text
    assert "other values" not in caplog.text

    changes = "--lr_scheduler.gamma=0.9", "--optimizer.momentum=0.5"
    assert train(*resumed, *changes, "--param_groups=[{params: w, lr: 1e-5}]")[0] == 0.025
    assert "1 tensor (w) with lr 0.025." in caplog.text
    assert "than the config for `lr`, `lr_scheduler.gamma`, `momentum`, and" in caplog.text
    assert "1e-05" not in caplog.text


def test_a_momentum_that_the_schedule_cycles_is_no_other_value(train, caplog):
    words = scheduler(OneCycleLR, max_lr=1.0, total_steps=12), FOUR_EPOCHS
    caplog.set_level(logging.INFO, "lightning.pytorch.utilities.rank_zero")
    train(*words)
    train(*words, "--ckpt_path=saved/step=7.ckpt")
    assert "resumes with lr" in caplog.text
    assert "other values" not in caplog.text
