"""Small models and runs for the tests of the features that RankMonitor reads."""

from __future__ import annotations

import warnings
from collections import OrderedDict

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import RankMonitor
from support.training import trainer


class Model(LightningModule):
    """Trains ``net`` on what ``run`` makes of it and of a batch's inputs."""

    def __init__(self, build, run=lambda net, x: net(x), lr=0.01):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.run, self.lr = build(), run, lr

    def training_step(self, batch):
        outputs = self.run(self.net, batch[0])
        return functional.mse_loss(outputs.reshape(len(batch[1]), -1).mean(1).float(), batch[1])

    def on_train_batch_end(self, *args):
        self.log("loss", 1.0)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.lr)


class Validated(Model):
    """Runs the same function in validation steps, unless it is given another one."""

    def __init__(self, *args, validate=None, **kwargs):
        super().__init__(*args, **kwargs)
        self.validate = validate or self.run

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        self.validate(self.net, batch[0])


def mlp(width=16):
    layers = nn.Linear(8, width), nn.ReLU(), nn.Linear(width, 12), nn.ReLU(), nn.Linear(12, 8)
    return nn.Sequential(*layers)


def block(**settings):
    return nn.TransformerEncoderLayer(8, 2, 16, 0.0, **{"batch_first": True} | settings)


def loader(*shape, size=32, num=192):
    x = torch.randn(num, *(shape or (8,)), generator=torch.Generator().manual_seed(1))
    return DataLoader(TensorDataset(x, x.flatten(1)[:, 0].sin()), size)


def watch(**settings):
    defaults = {"save_figure": False, "max_overhead": None, "log_layers": True}
    return RankMonitor(**defaults | settings)


class Logged(Callback):
    """Keeps the values of features by step, whenever they have changed."""

    def __init__(self):
        self.values, self.last = {}, {}

    def note(self, trainer, *args):
        new = {k: v for k, v in trainer.callback_metrics.items() if v is not self.last.get(k)}
        self.last = dict(trainer.callback_metrics)
        if "rank/num_collapsed" in new:
            found = {k.removeprefix("rank/"): float(v) for k, v in new.items()}
            self.values[trainer.global_step] = found

    on_train_batch_end = on_train_epoch_end = on_train_end = note


def fit(tmp_path, model, data, monitor=None, callbacks=(), ckpt_path=None, val=None, **settings):
    logged = Logged()
    run = trainer(tmp_path, callbacks=[monitor or watch(), logged, *callbacks], **settings)
    run.fit(model, data, val, ckpt_path=ckpt_path)
    assert not traces_of_hooks(model)
    return logged.values


def traces_of_hooks(model):
    """Return the dictionaries of hooks that are not as those of a new module."""
    kinds = "_forward_pre_hooks", "_forward_hooks"
    names = *kinds, *(f"{kind}_with_kwargs" for kind in kinds)
    found = (getattr(module, name) for module in model.modules() for name in names)
    return [hooks for hooks in found if type(hooks) is not OrderedDict or hooks or vars(hooks)]


def same_weights(first, second):
    pairs = zip(first.state_dict().values(), second.state_dict().values(), strict=True)
    return all(torch.equal(*pair) for pair in pairs)


class Sets(Callback):
    """Fills the bias of the second layer after some steps."""

    def __init__(self, values):
        self.values = values

    def on_train_batch_start(self, trainer, pl_module, *args):
        if trainer.global_step in self.values:
            pl_module.net[2].bias.data.fill_(self.values[trainer.global_step])


def by_numpy(rows):
    sigma = np.linalg.svd(rows, compute_uv=False)
    p = sigma / sigma.sum() + 1e-7
    return np.exp(-(p * np.log(p)).sum()), rows.var(0).sum() / (rows**2).mean(0).sum()


def measured(values, matrix):
    return values[f"feature_rank/{matrix}"], values[f"feature_variation/{matrix}"]


def by_definition(x, dim=0):
    x = x.detach().double().numpy()
    return x.var(dim).sum() / (x**2).mean(dim).sum()


class Scales(Callback):
    """Multiplies the weight of a layer by a factor, after some steps."""

    def __init__(self, name, factors):
        self.name, self.factors = name, factors

    def on_train_batch_start(self, trainer, pl_module, *args):
        factor = self.factors.get(trainer.global_step, 1.0)
        pl_module.net.get_submodule(self.name).weight.data.mul_(factor)


def judge(tmp_path, model, data, *callbacks, val=None, monitor=None, **settings):
    """Return the first finding of four epochs, the counts of collapsed layers, and the number of early warnings."""
    monitor = monitor or watch()
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "RankMonitor found")
        settings = {"max_epochs": 4} | settings
        values = fit(tmp_path, model, data, monitor, callbacks, val=val, **settings)
    counts = [each["num_collapsed"] for each in values.values()]
    return monitor.findings[0], counts, len(caught)
