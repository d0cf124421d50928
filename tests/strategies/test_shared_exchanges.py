"""The validation and the checkpoints of one step exchange everything once, and the finding counts it apart."""

from __future__ import annotations

import json

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from support.checkpoint_training import content
from support.strategy_training import FORK, Run
from torch.utils.data import DataLoader

from lightning_sgd import LocalSGDStrategy, TailAveraging
from lightning_sgd.strategies._checkpoints.contents import KEY

pytestmark = pytest.mark.ranks

WIDTH, EPOCHS = 256, 2
SIZE = 4 * WIDTH**2
"""Bytes of the weights, which is also what each of two ranks sends to average them."""


class Wide(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.eye(WIDTH))

    def training_step(self, batch):
        return (batch @ self.weight).square().mean()

    def validation_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)


def traffic(folder, *callbacks):
    """Train epochs of three steps, which end between two rounds; return the finding, in units of the weights."""
    strategy = LocalSGDStrategy(period=4, drift_correction=False, **FORK)
    data = DataLoader(torch.randn(12, WIDTH, generator=torch.Generator().manual_seed(0)), 2)
    logger = CSVLogger(folder, name="", version="")
    settings = {"max_epochs": EPOCHS, "enable_checkpointing": True, "log_every_n_steps": 1}
    Run(
        folder,
        strategy,
        Wide(),
        data=data,
        val=data,
        callbacks=callbacks,
        logger=logger,
        **settings,
    )
    findings = json.loads((folder / "findings.json").read_text())["findings"][
        type(strategy).__name__
    ]
    (finding,) = (each for each in findings if each["code"] == "traffic")
    return {name: x / SIZE for name, x in finding["values"].items()}, finding["action"]


def best_and_last(folder, **settings):
    return ModelCheckpoint(
        folder / "files", monitor="loss", save_top_k=-1, save_last=True, **settings
    )


def own(saved):
    """The weights and the momentum of rank 1."""
    part = saved[KEY]["ranks"][1]
    return part["state_dict"]["weight"], part["optimizer_states"][0]["state"][0]["momentum_buffer"]


def about(value):
    return pytest.approx(value, abs=0.3)  # random states, counters and the format of the archive


@pytest.mark.parametrize("at_epoch_end", [True, False], ids=["after", "within the validation"])
def test_a_step_averages_and_gathers_once(tmp_path, at_epoch_end):
    counts, action = traffic(
        tmp_path, best_and_last(tmp_path, save_on_train_epoch_end=at_epoch_end)
    )
    # One round, one mean per epoch, and per epoch the weights and the momentum of rank 1.
    assert counts["training_bytes"] == about(1)
    assert counts["validation_bytes"] == about(EPOCHS)
    assert counts["checkpoint_bytes_sent"] == about(0)
    assert counts["checkpoint_bytes_received"] == about(2 * EPOCHS)
    assert counts["bytes_sent"] == about(1 + EPOCHS)
    assert counts["bytes_received"] == about(1 + 3 * EPOCHS)
    assert all(x in action for x in ("less often", "save_weights_only", "distributed"))
    best, last = (content(tmp_path / "files" / x) for x in ("epoch=1-step=6.ckpt", "last.ckpt"))
    assert all(map(torch.equal, own(best), own(last)))


def test_a_weights_only_checkpoint_gathers_nothing(tmp_path):
    counts, action = traffic(tmp_path, best_and_last(tmp_path, save_weights_only=True))
    assert counts["checkpoint_bytes_received"] == 0
    assert counts["bytes_received"] == counts["bytes_sent"] == about(1 + EPOCHS)
    assert action is None


def test_the_tail_average_is_exchanged_once_too(tmp_path):
    counts, _ = traffic(tmp_path, TailAveraging(start=1), best_and_last(tmp_path))
    assert counts["validation_bytes"] == about(2 * EPOCHS)
    assert counts["checkpoint_bytes_sent"] == about(0)


class EditsBetweenSaves(Callback):
    """Changes one element on rank 1 only, through `.data`, which leaves no trace but the value."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_epoch_end(self, trainer, module):
        if trainer.current_epoch == 0:
            momentum = trainer.optimizers[0].state[module.weight]["momentum_buffer"]
            for name, edited in (("first", None), ("weight", module.weight), ("state", momentum)):
                if edited is not None and trainer.global_rank == 1:
                    edited.data[0, 1] += 2**-6
                trainer.save_checkpoint(self.folder / f"{name}.ckpt")

    def on_train_batch_end(self, trainer, *_):
        kept = trainer.strategy.kept
        assert not kept._means
        assert not kept._parts

    on_fit_end = on_train_batch_end


def test_what_changes_between_two_saves_is_saved_and_nothing_is_held_longer(tmp_path):
    traffic(tmp_path, EditsBetweenSaves(tmp_path), ModelCheckpoint(every_n_train_steps=2))
    first, weight, state = (content(tmp_path / f"{x}.ckpt") for x in ("first", "weight", "state"))
    edit = torch.zeros(WIDTH, WIDTH)
    edit[0, 1] = 2**-6
    for saved, edit_of_momentum in ((weight, 0 * edit), (state, edit)):
        mean = saved["state_dict"]["weight"]
        torch.testing.assert_close(mean, first["state_dict"]["weight"] + edit / 2)
        torch.testing.assert_close(own(saved)[0], own(first)[0] + edit)
        torch.testing.assert_close(own(saved)[1], own(first)[1] + edit_of_momentum)
