"""A training on several processes that writes a checkpoint after every step, and can go on from any of them."""

from __future__ import annotations

from itertools import islice

import torch
from lightning.pytorch import Callback

from lightning_sgd.strategies._checkpoints.contents import KEY
from support.callback_training import Classifier, digits
from support.strategy_training import Run, flat, loader, sgd
from support.training import Regression

STEPS, INTERRUPTED_AT = 14, 5


class SaveEvery(Callback):
    """Saves a checkpoint after every step, epoch and validation, or ``only`` those with the given names."""

    def __init__(self, folder, only=None):
        self.folder, self.only = folder, only

    def save(self, trainer, name):
        if self.only is None or name in self.only:
            trainer.save_checkpoint(f"{self.folder}/{name}.ckpt")

    def on_train_batch_end(self, trainer, *_):
        self.save(trainer, trainer.global_step)

    def on_train_epoch_end(self, trainer, *_):
        self.save(trainer, f"epoch-{trainer.current_epoch}")

    def on_validation_end(self, trainer, *_):
        self.save(trainer, f"validated-{trainer.current_epoch}")


def fit(make, folder, ranks, resume=None, callbacks=(), only=None, **settings):
    return Run(
        folder,
        make(),
        Classifier(dropout=0.1),
        ranks=ranks,
        resume=resume,
        callbacks=[*callbacks, SaveEvery(folder, only)],  # last, as Lightning does
        **{
            "data": digits(ranks),
            "max_epochs": -1,
            "max_steps": STEPS,
            "limit_val_batches": 2,
            **settings,
        },
    )


def content(file):
    return torch.load(file, weights_only=True)


def simulate_from(saved, num_steps):
    """The weights of one rank after some steps from the averaged model of a checkpoint."""
    module = Regression(sgd)
    module.load_state_dict(saved["state_dict"])
    optimizer = module.configure_optimizers()
    states = [part["optimizer_states"][0] for part in saved[KEY]["ranks"]]
    mean = {
        key: {
            "momentum_buffer": sum(s["state"][key]["momentum_buffer"] for s in states) / len(states)
        }
        for key in states[0]["state"]
    }
    optimizer.load_state_dict({**states[0], "state": mean})
    for x, y in islice(loader(1), num_steps):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(module.net(x), y).backward()
        optimizer.step()
    return flat(module)
