"""A module with the habits of code that we did not write, its loaders, and a Trainer with all defaults on."""

from __future__ import annotations

import copy
import pickle

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler
from torchmetrics.classification import MulticlassAccuracy

BATCH_SIZE, NUM_SAMPLES, NUM_FEATURES, NUM_CLASSES = 16, 64, 16, 3
MEAN, STD = 100.0, 20.0
"""Of the raw inputs. A callback subtracts the one, and the module divides by the other."""


class Center(Callback):
    """Preprocesses by replacing an entry of the batch."""

    def __init__(self):
        self.num_batches = 0

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.num_batches += 1
        batch["x"] = batch["x"] - MEAN

    def on_validation_batch_start(self, trainer, pl_module, batch, batch_idx, dataloader_idx=0):
        batch["x"] = batch["x"] - MEAN


class Bystander(Callback):
    """Has a side effect that nothing can undo, and copies the module as a snapshot of the best model does."""

    def __init__(self, note):
        self.note = note

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.note(batch_idx)

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        assert {type(value) for value in outputs.values()} == {torch.Tensor}
        assert b"lightning_sgd" not in pickle.dumps(pl_module)


class Network(nn.Module):
    """Returns features too while it trains."""

    def __init__(self, width):
        super().__init__()
        self.body = nn.Sequential(
            nn.Linear(NUM_FEATURES, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Dropout(0.1)
        )
        self.head = nn.Linear(width, NUM_CLASSES)

    def forward(self, x, owner=None):
        features = self.body(x)
        if owner is not None:
            pooled = features.new_zeros(int(owner.max()) + 1, features.shape[1])
            features = pooled.index_add(0, owner, features) / owner.bincount()[:, None]
        logits = self.head(features)
        return (logits, features) if self.training else logits


class Habits(LightningModule):
    """A classifier of rows or graphs, which fails if a pass sees raw inputs or a teacher in training mode."""

    def __init__(self, width=16, lr=0.1):
        super().__init__()
        self.save_hyperparameters()
        self.net = Network(width)
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)
        self.accuracy = MulticlassAccuracy(NUM_CLASSES)

    def configure_callbacks(self):
        return [Center()]

    def on_train_epoch_start(self):
        self.teacher.eval()

    def on_train_batch_start(self, batch, batch_idx):
        batch["x"].div_(STD)

    def on_validation_batch_start(self, batch, batch_idx, dataloader_idx=0):
        batch["x"].div_(STD)

    def forward(self, x, owner=None):
        assert x.mean().abs() < 3, "raw inputs"
        return self.net(x, owner)

    def training_step(self, batch, batch_idx):
        assert self.trainer.training
        assert not self.teacher.training
        x, owner, y = batch["x"], batch.get("owner"), batch["y"]
        logits, _ = self(x, owner)
        loss = cross_entropy(logits, y) + 0.1 * mse_loss(logits, self.teacher(x, owner))
        self.accuracy(logits, y)
        self.log("accuracy", self.accuracy, on_epoch=True, batch_size=len(y))
        hits = (logits.argmax(dim=1) == y).float().mean()
        self.log("hits", hits, prog_bar=True, on_epoch=True, batch_size=len(y))
        return {"loss": loss, "logits": logits.detach()}

    def validation_step(self, batch, batch_idx):
        loss = cross_entropy(self(batch["x"], batch.get("owner")), batch["y"])
        self.log("val_loss", loss, batch_size=len(batch["y"]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), lr=self.hparams.lr)


def rows():
    x = torch.randn(NUM_SAMPLES, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    return [{"x": MEAN + STD * row, "y": row[:NUM_CLASSES].argmax()} for row in x]


def plain():
    return DataLoader(rows(), BATCH_SIZE, shuffle=True)


class Wrapping(DataLoader):
    """Iterates over another loader, and so inherits a `batch_size` of 1."""

    def __init__(self):
        self.inner = plain()
        super().__init__(self.inner.dataset)

    def __iter__(self):
        return iter(self.inner)

    def __len__(self):
        return len(self.inner)


def join(graphs):
    sizes = torch.tensor([len(graph["x"]) for graph in graphs])
    return {
        "x": torch.cat([graph["x"] for graph in graphs]),
        "owner": torch.repeat_interleave(sizes),
        "y": torch.stack([graph["y"] for graph in graphs]),
    }


def graphs():
    data = [{**row, "x": row["x"].repeat(2 + k % 3, 1)} for k, row in enumerate(rows())]
    sampler = WeightedRandomSampler([1.0] * NUM_SAMPLES, NUM_SAMPLES)
    return DataLoader(data, BATCH_SIZE, sampler=sampler, collate_fn=join)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(rows())


def stream():
    return DataLoader(Stream(), BATCH_SIZE)


LOADERS = {"plain": plain, "wrapping": Wrapping, "graphs": graphs, "stream": stream}


def fit(folder, *callbacks, loader=plain, module=Habits, max_steps=8, ckpt_path=None):
    """Train with checkpointing, logger, progress bar, model summary and sanity check; returns the Trainer."""
    seed_everything(0, verbose=False)
    trainer = Trainer(
        accelerator="cpu", default_root_dir=folder, max_steps=max_steps, callbacks=list(callbacks)
    )
    trainer.fit(module(), loader(), DataLoader(rows(), NUM_SAMPLES), ckpt_path=ckpt_path)
    return trainer
