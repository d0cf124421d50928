"""A small classifier and its batches, some of which are spoiled, for the tests of ``SkipBadSteps``."""

from __future__ import annotations

import warnings
from dataclasses import asdict
from functools import partial

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from lightning_sgd import SkipBadSteps
from support.sharding import whole
from support.training import trainer

NAN, SPIKE, NAN_GRADIENT = "nan", "spike", "nan gradient"
MAX_NORM = 10.0
"""Lies between the norms of ordinary steps and of spikes."""
ADAMW = partial(torch.optim.AdamW, lr=0.01)


def make_batches(num=40, bad=None, seed=0):
    """Batches of inputs, labels, a factor on the loss, and a number whose root is taken; ``bad`` is by index."""
    generator = torch.Generator().manual_seed(seed)
    batches = []
    for index in range(num):
        x = torch.randn(16, 6, generator=generator)
        labels = (x[:, :3] + 0.5 * torch.randn(16, 3, generator=generator)).argmax(dim=1)
        kind = (bad or {}).get(index)
        if kind == NAN:
            x[3, 2] = torch.nan
        factor = torch.tensor(300.0 if kind == SPIKE else 1.0)
        batches.append([x, labels, factor, torch.tensor(float(kind != NAN_GRADIENT))])
    return batches


def without(batches, indices):
    return [batch for index, batch in enumerate(batches) if index not in indices]


class Classifier(LightningModule):
    def __init__(self, make=ADAMW):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            layers = nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3)
        self.net = nn.Sequential(*layers)
        self.make = make

    def loss(self, batch):
        x, labels, factor, radicand = batch
        hidden = self.net[:3](x)
        # The root of zero is finite, and its derivative is not.
        root = (radicand + 0 * hidden.sum()).float().sqrt()
        return factor * cross_entropy(self.net[3](hidden), labels) + root

    def training_step(self, batch):
        return self.loss(batch)

    def configure_optimizers(self):
        return self.make(self.parameters())


class Manual(Classifier):
    """Clips before the steps of two optimizers, which share one backward pass."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        nn.utils.clip_grad_norm_(self.parameters(), 0.1)
        for optimizer in self.optimizers():
            optimizer.step()

    def configure_optimizers(self):
        return [self.make(self.net[:2].parameters()), self.make(self.net[3].parameters())]


class Sharded(Classifier):
    def configure_model(self):
        from torch.distributed.fsdp import fully_shard

        for layer in self.net[0], self.net[1], self.net[3]:
            fully_shard(layer, mesh=self.device_mesh["data_parallel"])


def fit(
    folder,
    module,
    batches,
    *,
    skips=True,
    max_norm=MAX_NORM,
    callbacks=(),
    ckpt_path=None,
    **settings,
):
    """Train for one epoch; return the Trainer, and the callback if there is one."""
    subject = SkipBadSteps(max_norm=max_norm) if skips else None
    callbacks = [*callbacks, subject] if skips else list(callbacks)
    settings = {"max_epochs": 1, "use_distributed_sampler": False, **settings}
    training = trainer(folder, callbacks=callbacks, **settings)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "SkipBadSteps found")
        training.fit(module, DataLoader(batches, batch_size=None), ckpt_path=ckpt_path)
    return training, subject


def scaled(init_scale=256.0, **settings):
    """The Trainer's settings for float16 with a GradScaler."""
    scaler = torch.amp.GradScaler("cpu", init_scale=init_scale, **settings)
    return {"plugins": MixedPrecision("16-mixed", "cpu", scaler)}


def fit_rank(folder, rank, strategy, bad, *, module=Classifier, dropped=(), num=40, **settings):
    """Train one of several ranks, with bad batches by rank and without those ``dropped``; return plain data."""
    batches = without(make_batches(num, bad.get(rank), seed=rank), dropped)
    settings = {"devices": 2, "strategy": strategy, **settings}
    training, subject = fit(folder, module(), batches, **settings)
    return {
        "state": state_of(training),
        "scaler": training.precision_plugin.state_dict(),
        "findings": [asdict(each) for each in getattr(subject, "findings", ())],
        "logged": float(training.callback_metrics.get("skipped/steps", torch.nan)),
    }


def held_out_loss(result):
    """The loss of a result of :func:`fit_rank` in evaluation mode."""
    module = Classifier().eval()
    module.load_state_dict(result["state"][0])
    with torch.no_grad():
        return float(torch.stack([module.loss(x) for x in make_batches(seed=99)]).mean()) - 1


def state_of(training):
    """All that a step changes, with whole tensors."""
    optimizers = [each.state_dict()["state"] for each in training.optimizers]
    state = [dict(training.lightning_module.state_dict()), optimizers]
    return torch.utils._pytree.tree_map_only(torch.Tensor, whole, state)


def assert_identical(ours, expected):
    torch.testing.assert_close(ours, expected, rtol=0, atol=0)
