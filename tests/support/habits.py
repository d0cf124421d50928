"""What user code commonly does to the weights, after the recipes of Lightning, timm and diffusers."""

from __future__ import annotations

import copy
from dataclasses import dataclass, field

import numpy as np
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import (
    GradientAccumulationScheduler,
    LambdaCallback,
    LearningRateFinder,
    ModelCheckpoint,
    ModelPruning,
    StochasticWeightAveraging,
    WeightAveraging,
)
from torch.utils.data import DataLoader

from support.replica_training import Whole, batches, flat
from support.training import trainer
from support.waiting import HANG_TIMEOUT


class Plain(Whole):
    """Trains with SGD, whose mean step is the step of the mean gradient, and notes what its hooks see."""

    def __init__(self):
        super().__init__()
        self.seen = {}

    def note(self, hook, weights=None):
        self.seen.setdefault(hook, []).append(flat(self) if weights is None else weights)

    def validation_step(self, batch, batch_idx):
        self.note("validation_step")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


def observer():
    """The first callback, so that it sees the weights before any habit has swapped them."""
    hooks = "on_train_batch_end", "on_validation_start", "on_save_checkpoint", "on_train_end"
    return LambdaCallback(**{h: lambda _, module, *args, h=h: module.note(h) for h in hooks})


def joined(state):
    return torch.cat([x.flatten() for x in state.values()])


class EMA(Callback):
    def on_train_start(self, trainer, module):
        self.shadow = [param.detach().clone() for param in module.parameters()]

    def on_train_batch_end(self, trainer, module, *args):
        for shadow, param in zip(self.shadow, module.parameters(), strict=True):
            shadow.lerp_(param.detach(), 0.3)

    def swap(self, trainer, module):
        for shadow, param in zip(self.shadow, module.parameters(), strict=True):
            kept = param.detach().clone()
            param.data.copy_(shadow)
            shadow.copy_(kept)


class SwapsForValidation(EMA):
    on_validation_start = on_validation_end = EMA.swap


class SwapsBackEarly(EMA):
    on_validation_start = on_validation_epoch_end = EMA.swap


class SwapsStorages(EMA):
    def on_validation_start(self, trainer, module):
        for index, param in enumerate(module.parameters()):
            param.data, self.shadow[index] = self.shadow[index], param.data

    on_validation_end = on_validation_start


class SwapsOnRankZero(EMA):
    def on_validation_start(self, trainer, module):
        if trainer.is_global_zero:
            self.swap(trainer, module)

    on_validation_end = on_validation_start


class SavesItsAverage(EMA):
    """Stores, copies, saves and restores in every checkpoint, and ends with the average."""

    def on_save_checkpoint(self, trainer, module, checkpoint):
        self.swap(trainer, module)
        checkpoint["ema"] = copy.deepcopy(module.state_dict())
        self.swap(trainer, module)

    on_train_end = EMA.swap


class SavesASubmodule(Plain):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["export"] = {"weights": self.net.state_dict()}


class ScheduleFreeSGD(torch.optim.Optimizer):
    """Trains at y = (1 - beta) z + beta x, where x is the mean of the iterates z; ``eval`` moves to x."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1, "beta": 0.8, "num_steps": 0})

    def step(self, closure):
        loss, (group,) = closure(), self.param_groups
        group["num_steps"] += 1
        weight = 1 / group["num_steps"]
        for y in group["params"]:
            z = self.state[y].setdefault("z", y.detach().clone())
            y.data.lerp_(z, weight).add_(
                y.grad, alpha=group["lr"] * (group["beta"] * (1 - weight) - 1)
            )
            z.sub_(y.grad, alpha=group["lr"])
        return loss

    def move(self, weight):
        for param, state in self.state.items():
            param.data.lerp_(state["z"], weight)

    def eval(self):
        self.move(1 - 1 / self.defaults["beta"])

    def train(self):
        self.move(1 - self.defaults["beta"])


class ScheduleFree(Plain):
    def configure_optimizers(self):
        return ScheduleFreeSGD(self.parameters())


class SwitchesModes(ScheduleFree):
    def on_validation_start(self):
        self.trainer.optimizers[0].eval()

    def on_validation_end(self):
        self.trainer.optimizers[0].train()

    on_train_end = on_validation_start


class ClampsAfterValidation(Plain):
    def on_validation_end(self):
        self.net[0].weight.data.clamp_(-0.2, 0.2)


class EndsWithTheBestWeights(Plain):
    def on_validation_start(self):
        self.best = getattr(self, "best", None) or copy.deepcopy(self.state_dict())

    def on_train_end(self):
        self.load_state_dict(self.best)


class SchedulesWithNumPy(Plain):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.LambdaLR(optimizer, cosine)]


def cosine(epoch):
    return np.cos(epoch / 2)


@dataclass
class Habit:
    """A module and callbacks; ``without`` is the module that trains alike without them, if there is one."""

    module: type = Plain
    callbacks: list = field(default_factory=list)
    without: type | None = Plain


HABITS = {
    "none": Habit(),
    "EMA swapped for validation": Habit(callbacks=[SwapsForValidation()]),
    "EMA swapped back at the end of the epoch": Habit(callbacks=[SwapsBackEarly()]),
    "EMA swapped by its storages": Habit(callbacks=[SwapsStorages()]),
    "EMA on rank 0 only": Habit(callbacks=[SwapsOnRankZero()]),
    "EMA saved, and kept at the end": Habit(callbacks=[SavesItsAverage()]),
    "WeightAveraging": Habit(callbacks=[WeightAveraging()]),
    "submodule saved from a hook": Habit(SavesASubmodule),
    "schedule-free eval and train": Habit(SwitchesModes, without=ScheduleFree),
    "best weights loaded at the end": Habit(EndsWithTheBestWeights),
    "weights clamped after validation": Habit(ClampsAfterValidation, without=None),
    "NumPy schedule": Habit(SchedulesWithNumPy, without=None),
    "SWA": Habit(callbacks=[StochasticWeightAveraging(0.05, 1, device=None)], without=None),
    "pruning": Habit(callbacks=[ModelPruning("l1_unstructured", amount=0.2)], without=None),
    "accumulation schedule": Habit(callbacks=[GradientAccumulationScheduler({1: 2})], without=None),
    "learning rate finder": Habit(
        callbacks=[LearningRateFinder(num_training_steps=2, update_attr=False)], without=None
    ),
}


def observe(folder, rank, strategy, habit):
    """Train two epochs of two batches on one of two ranks; return the weights that each hook saw, and those saved."""
    module, saver = habit.module(), ModelCheckpoint(folder, "last", enable_version_counter=False)
    callbacks = [observer(), *copy.deepcopy(habit.callbacks), saver]
    fit(folder, rank, strategy, module, callbacks=callbacks, enable_checkpointing=True)
    module.note("after fit")
    saved = torch.load(saver.best_model_path, weights_only=False)
    module.note("state_dict", joined(saved["state_dict"]))
    if "export" in saved:
        module.note("export", joined(saved["export"]["weights"]))
    return module.seen


def fit(folder, rank, strategy, module, num_ranks=2, *, resume=None, **settings):
    """Train epochs of two batches on one of several ranks, and return the Trainer."""
    seed_everything(0, verbose=False)
    defaults = {"use_distributed_sampler": False, "num_sanity_val_steps": 0}
    strategy = strategy(timeout=HANG_TIMEOUT)
    run = trainer(folder, devices=num_ranks, strategy=strategy, **defaults | settings)
    data = batches(rank, num_ranks)[:2], batches(0, 1)[:1]
    loaders = [DataLoader(each, batch_size=None) for each in data]
    run.fit(module, *loaders, ckpt_path=resume, weights_only=False)
    return run
