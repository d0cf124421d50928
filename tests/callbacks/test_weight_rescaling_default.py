"""WeightRescaling's default target, on trained weights and with checkpoints written with ``unit``."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from support.training import NormalizedRegression, Regression, batches, trainer
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import ResumableDataLoader, WeightRescaling

pytestmark = [
    pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning"),
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before"),
]

sgd = partial(torch.optim.SGD, lr=0.05, momentum=0.9)
NORMS = {
    "batch": nn.BatchNorm1d,
    "layer": nn.LayerNorm,
    "group": partial(nn.GroupNorm, 2),
    "RMS": nn.RMSNorm,
}


@pytest.mark.parametrize("make", [sgd, partial(torch.optim.Adam, lr=0.02)], ids=["SGD", "Adam"])
@pytest.mark.parametrize("norm", NORMS)
def test_the_default_keeps_what_trained_weights_have_learned(tmp_path, norm, make):
    # The labels are the network's own outputs plus noise, so it starts at the optimum. Its norm is about that of a
    # pretrained ResNet's layers.
    torch.manual_seed(0)
    first = nn.Linear(32, 16, bias=False)
    first.weight.data.mul_(50 / first.weight.data.norm())
    net = nn.Sequential(first, NORMS[norm](16), nn.Tanh(), nn.Linear(16, 4).requires_grad_(False))
    net[1].requires_grad_(False)
    x = torch.randn(256, 32)
    clean = net(x).detach()
    data = DataLoader(TensorDataset(x, clean + 0.5 * torch.randn_like(clean)), 32)

    class FineTune(Regression):
        def training_step(self, batch, batch_idx):
            return mse_loss(self.net(batch[0]), batch[1])

    def error(*callbacks):
        module = FineTune(make)
        module.net = copy.deepcopy(net)
        trainer(tmp_path, callbacks=list(callbacks), max_epochs=3).fit(module, data)
        return mse_loss(module.net(x), clean).item()

    control = error()
    assert error(WeightRescaling()) == pytest.approx(control, rel=0.1)
    assert error(WeightRescaling("unit")) > 10 * control


def test_the_default_restores_initial_norms_but_does_not_erase_a_zero_initialized_layer(tmp_path):
    module = NormalizedRegression(sgd)
    before = module.net[0].weight.norm().item()
    nn.init.zeros_(module.net[3].weight)
    trainer(tmp_path, callbacks=[WeightRescaling()]).fit(module, batches())
    assert norms_of(module) == pytest.approx([before, 1.0])


def norms_of(module):
    return [module.net[index].weight.norm().item() for index in (0, 3)]


class Unfreezing(NormalizedRegression):
    """Trains its second layer from the third epoch on, so that its target is set after resuming."""

    def on_train_epoch_start(self):
        self.net[3].requires_grad_(self.current_epoch >= 2)

    def on_train_start(self):
        self.on_train_epoch_start()


def run(folder, callback, resume_from=None):
    """Train for three epochs of seven steps, with a checkpoint after every step."""
    keep = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    running = trainer(folder, max_epochs=3, callbacks=[callback, keep], enable_checkpointing=True)
    loader = ResumableDataLoader(batches().dataset, batch_size=8)
    running.fit(module := Unfreezing(sgd), loader, ckpt_path=resume_from)
    return module


@pytest.mark.parametrize("stores_target", [False, True], ids=["old default", "explicit"])
def test_the_default_continues_a_checkpoint_of_unit_norm(tmp_path, stores_target):
    through = run(tmp_path, WeightRescaling("unit"))
    assert norms_of(through) == pytest.approx([1.0, 1.0])
    if not stores_target:
        saved = torch.load(tmp_path / "step=3.ckpt", weights_only=True)
        del saved["callbacks"][WeightRescaling("unit").state_key]["target"]
        torch.save(saved, tmp_path / "step=3.ckpt")
    # Twice: the resumed run must pass the target on to its own checkpoints.
    once = run(tmp_path / "once", WeightRescaling(), tmp_path / "step=3.ckpt")
    twice = run(tmp_path / "twice", WeightRescaling(), tmp_path / "once" / "step=10.ckpt")
    for resumed in (once, twice):
        torch.testing.assert_close(resumed.state_dict(), through.state_dict(), rtol=0, atol=0)


def test_an_explicit_unit_overrides_a_checkpoint_of_the_default(tmp_path):
    through = run(tmp_path, WeightRescaling())
    assert norms_of(through) == pytest.approx(norms_of(Unfreezing(sgd)))
    with pytest.warns(UserWarning, match="written with `target='auto'`"):
        resumed = run(tmp_path / "resumed", WeightRescaling("unit"), tmp_path / "step=3.ckpt")
    assert norms_of(resumed) == pytest.approx([1.0, 1.0])
