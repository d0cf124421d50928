"""The same classifier and run in ``lightning.pytorch`` and in ``pytorch_lightning``."""

import json

import lightning.pytorch as unified
import pytorch_lightning as standalone
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd._system.run_files import FINDINGS


class Classifier:
    def __init__(self):
        super().__init__()
        layers = nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 3)
        self.net = nn.Sequential(*layers)

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.training_step(batch, batch_idx), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

    def train_dataloader(self):
        x = torch.rand(192, 8, generator=torch.Generator().manual_seed(0))
        return DataLoader(TensorDataset(x, x[:, :3].argmax(dim=1)), 8)

    def val_dataloader(self):
        return self.train_dataloader()


class Unified(Classifier, unified.LightningModule):
    pass


class Standalone(Classifier, standalone.LightningModule):
    pass


MODULES = {unified: Unified, standalone: Standalone}


def fit(package, folder, resume=None, **settings):
    """Train, and return the weights, the logged keys, the findings and the last checkpoint."""
    package.seed_everything(0, verbose=False)
    module = MODULES[package]()
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}
    short = {"max_epochs": 2, "limit_train_batches": 3, "limit_val_batches": 1}
    logger = package.loggers.CSVLogger(folder, name=None, version="")
    trainer = package.Trainer(logger=logger, log_every_n_steps=1, **quiet, **short | settings)
    trainer.fit(module, ckpt_path=resume)
    return {
        "weights": module.state_dict(),
        "keys": set(trainer.callback_metrics),
        "findings": json.loads((folder / FINDINGS).read_text()),
        "path": trainer.checkpoint_callback.best_model_path,
    }
