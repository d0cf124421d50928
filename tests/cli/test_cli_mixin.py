"""One config under the command, in a LightningCLI with the mixin, and in a plain one."""

from __future__ import annotations

import copy
import pickle
from contextlib import contextmanager
from multiprocessing.context import set_spawning_popen
from pathlib import Path

import pytest
import torch
import yaml
from lightning.pytorch.cli import LightningCLI

from lightning_sgd import DigitsClassifier, ParamGroupsMixin
from lightning_sgd.cli.training import Preview

PLAIN = """
seed_everything: 0
model: DigitsClassifier
data: DigitsDataModule
optimizer: {class_path: AdamW, init_args: {lr: 0.01, weight_decay: 0.1}}
lr_scheduler: {class_path: WarmupCosineLR, init_args: {warmup_steps: 0.25, total_steps: 12}}
trainer:
  accelerator: cpu
  max_steps: 12
  logger: {class_path: CSVLogger, init_args: {save_dir: runs}}
  log_every_n_steps: 1
  enable_progress_bar: false
  enable_model_summary: false
"""
EXTENDED = r"""
param_groups: [{params: ^net\.1, lr: 0.03}]
decay_norms_and_biases: false
lr_scheduler: {init_args: {total_steps: null}}
trainer:
  strategy:
    class_path: lightning_sgd.LocalSGDStrategy
    init_args:
      timeout: 1:00:00
  callbacks:
    - class_path: lightning_sgd.RankMonitor
      init_args:
    - class_path: lightning_sgd.TailIndexMonitor
"""
BOTH = "--config=plain.yaml", "--config=extended.yaml"


class Mine(ParamGroupsMixin, LightningCLI): ...


@pytest.fixture(autouse=True)
def _configs(command):
    Path("plain.yaml").write_text(PLAIN)
    Path("extended.yaml").write_text(EXTENDED)


def folder(version):
    return Path(f"runs/lightning_logs/version_{version}")


def weights(version):
    (file,) = folder(version).rglob("*.ckpt")
    return torch.load(file, weights_only=True)["state_dict"]


def assert_same_weights(*versions):
    for version in versions[1:]:
        torch.testing.assert_close(weights(version), weights(versions[0]), rtol=0, atol=0)


@pytest.mark.ranks
@pytest.mark.full_matrix
def test_groups_warm_up_strategy_and_monitors_train_alike_on_forked_and_spawned_ranks(command):
    for method in ("fork", "spawn"):
        words = "fit", *BOTH, "--trainer.devices=2", f"--trainer.strategy.start_method={method}"
        command(*words)
        Mine(args=list(words))
    assert_same_weights(0, 1, 2, 3)


def test_groups_warm_up_and_monitors_train_as_written_in_torch(command):
    words = "fit", *BOTH, "--trainer.strategy=auto"
    command(*words)
    Mine(args=list(words))
    by_hand = f"--model={__name__}.ByHand", "--optimizer=null", "--lr_scheduler=null"
    LightningCLI(args=["fit", "--config=plain.yaml", *by_hand])
    assert_same_weights(0, 1)
    torch.testing.assert_close(weights(0), weights(2), rtol=1e-5, atol=1e-7)


class ByHand(DigitsClassifier):
    def configure_optimizers(self):
        first, last = self.net[1], self.net[3]
        groups = [
            {"params": [first.weight], "lr": 0.03},
            {"params": [first.bias], "lr": 0.03, "weight_decay": 0},
            {"params": [last.weight]},
            {"params": [last.bias], "weight_decay": 0},
        ]
        optimizer = torch.optim.AdamW(groups, lr=0.01, weight_decay=0.1)
        schedulers = torch.optim.lr_scheduler
        warm_up = schedulers.LinearLR(optimizer, 0.25, total_iters=3)
        cosine = schedulers.CosineAnnealingLR(optimizer, 9)
        both = schedulers.SequentialLR(optimizer, [warm_up, cosine], [3])
        return [optimizer], [{"scheduler": both, "interval": "step"}]


@pytest.mark.filterwarnings("ignore:.*will step itself")
def test_a_saved_config_without_extensions_repeats_the_run_in_a_plain_cli(command):
    # As 0.7.0 has saved them.
    defaults = "--param_groups=null", "--test_after_fit=false", "--predictions=predictions.csv"
    command("fit", "--config=plain.yaml", *defaults)
    Mine(args=["fit", "--config=plain.yaml"])
    for version in (0, 1):
        LightningCLI(args=["fit", f"--config={folder(version) / 'config.yaml'}"])
    assert_same_weights(0, 1, 2, 3)


def test_a_saved_config_keeps_the_extensions_in_use(command):
    options = "--trainer.strategy=auto", "--save_random_states=false", "--trainer.max_steps=1"
    command("fit", *BOTH, *options)
    saved = yaml.safe_load((folder(0) / "config.yaml").read_text())
    assert saved["param_groups"] == [{"params": r"^net\.1", "lr": 0.03}]
    assert saved["decay_norms_and_biases"] is saved["save_random_states"] is False


@contextmanager
def spawning():
    set_spawning_popen(object())
    try:
        yield
    finally:
        set_spawning_popen(None)


def test_the_optimizer_reaches_a_spawned_rank_and_a_copy_but_not_a_saved_model():
    model = Preview("fit", *BOTH).model
    with spawning():
        sent = pickle.dumps(model)
    for other in (pickle.loads(sent), copy.deepcopy(model)):
        (optimizer,), _ = other.configure_optimizers()
        assert optimizer.param_groups[0]["params"][0] is other.net[1].weight
        assert optimizer.param_groups[0]["initial_lr"] == 0.03
    assert b"lightning_sgd.cli" not in pickle.dumps(model)
