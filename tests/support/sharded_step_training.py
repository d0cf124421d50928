"""Trainings with ShardedStepStrategy in float64, and the same with whole parameters in one process."""

from __future__ import annotations

import gc
import warnings
import weakref
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.plugins.precision import MixedPrecision
from torch.utils.data import DistributedSampler

import lightning_sgd
from lightning_sgd import ResumableDataLoader
from lightning_sgd.catalogue import plugins
from lightning_sgd.strategies.sharded_step.sliced_replica import SlicedReplica
from support.settings import SETTINGS
from support.sharding import torchrun
from support.training import Regression, batches, trainer

NUM_STEPS, INTERRUPTED_AT = 22, 11
"""The interruption is in the middle of an epoch, of a stage and of what lies between two curvature pairs."""
OVERFLOW_AT, FAILED_AT, MISSING_AT = 3, 2, 4
CLIPPING = {"norm": 0.3, "value": 0.05}
EXACT = {"rtol": 1e-9, "atol": 1e-11}
"""In float64, where only the order of sums differs."""

OF_TORCH = {
    "SGD": {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
    "Adam": {"amsgrad": True, "weight_decay": 0.01},
    "AdamW": {"fused": True},
    "NAdam": {},
    "RAdam": {"foreach": True},
    "Adamax": {},
    "Adagrad": {"weight_decay": 0.01},
    "Adadelta": {},
    "RMSprop": {"momentum": 0.9, "centered": True},
    "Rprop": {},
    "ASGD": {"t0": 10},
}
"""With settings that bring further states."""
OPTIMIZERS = {
    **{name: partial(getattr(torch.optim, name), **{"lr": 0.01, **more}) for name, more in OF_TORCH.items()},
    **{
        plugin.name: partial(getattr(lightning_sgd, plugin.name), **SETTINGS[plugin.name])
        for plugin in plugins("optimizer")
    },
    "NovoGrad, amsgrad": partial(lightning_sgd.NovoGrad, lr=0.01, amsgrad=True, variant="openseq2seq"),
    "MLBFGS, layers": partial(
        lightning_sgd.MLBFGS, **{**SETTINGS["MLBFGS"], "blocks": "layer", "direction_norm": "graft"}
    ),
    "MLBFGS, auto": partial(lightning_sgd.MLBFGS, **{**SETTINGS["MLBFGS"], "blocks": "auto"}),
}  # fmt: skip
"""Every optimizer of the catalogue, which must be served or refused, and those of torch that are served."""


class Scaled(Regression):
    """Has a parameter without dimensions, one that is never used, and one that is frozen; in two groups."""

    def __init__(self, make):
        super().__init__(make)
        self.scale = torch.nn.Parameter(torch.tensor(1.0))
        self.unused = torch.nn.Parameter(torch.ones(3))
        self.frozen = torch.nn.Parameter(torch.ones(1000), requires_grad=False)
        self.double()

    def training_step(self, batch, batch_idx):
        x, y = (tensor.double() for tensor in batch)
        return torch.nn.functional.mse_loss(self.net(x) * self.scale, y)

    def configure_optimizers(self):
        first, *others = self.parameters()
        return self.make([{"params": [first], "lr": 0.02}, {"params": others}])


class Overflowing(Scaled):
    """In one step one rank has an infinite gradient, of the parameter of which only rank 0 has a slice."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        last = dist.get_world_size() - 1 if dist.is_initialized() else 0
        rank = dist.get_rank() if dist.is_initialized() else 0
        if (self.trainer.global_step, rank) == (OVERFLOW_AT, last):
            loss = loss + 0.0 * self.scale * torch.inf
        return loss


class Missing(Scaled):
    """In one step the last rank has no loss."""

    def training_step(self, batch, batch_idx):
        is_last = dist.get_rank() == dist.get_world_size() - 1
        if self.trainer.global_step == MISSING_AT and is_last:
            return None
        return super().training_step(batch, batch_idx)


class Manual(Scaled):
    """Steps by hand. Two errors are caught: a call that is too early, and one in step FAILED_AT, which is lost."""

    def __init__(self, make):
        super().__init__(make)
        self.automatic_optimization, self.said = False, []

    def training_step(self, batch, batch_idx):
        optimizer = self.optimizers()
        self.manual_backward(super().training_step(batch, batch_idx))
        try:
            if self.trainer.global_step == 1:
                self.clip_gradients(optimizer, 0.1, "norm")
            optimizer.step()
        except ValueError as error:
            listed = [param for group in optimizer.param_groups for param in group["params"]]
            assert all(a is b for a, b in zip(listed, self.parameters(), strict=True))
            self.said.append(str(error))
            optimizer.step()
        optimizer.zero_grad()

    def on_before_optimizer_step(self, optimizer):
        self.clip_gradients(optimizer, CLIPPING["norm"], "norm")
        if self.trainer.global_step == 0:
            with pytest.raises(ValueError, match="between optimizer steps, got a call within one"):
                self.trainer.strategy.optimizer_state(optimizer)
        if self.trainer.global_step == FAILED_AT and len(self.said) == 1:
            raise ValueError("in the middle of a step")


class Wide(Scaled):
    """Has enough parameters for what is sent beside them not to count."""

    def __init__(self, make):
        super().__init__(make)
        self.net[0], self.net[2] = torch.nn.Linear(4, 999), torch.nn.Linear(999, 1)
        self.double()


class Watching(Callback):
    """Keeps what the promises are about, and writes a checkpoint in the middle."""

    def __init__(self, file):
        self.file, self.found = file, {"gradients": 0}

    def on_before_optimizer_step(self, trainer, pl_module, optimizer):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Gradients are sharded")
            self._count(pl_module)

    def on_train_batch_end(self, trainer, pl_module, *args):
        self._count(pl_module)
        if trainer.global_step == INTERRUPTED_AT:
            trainer.save_checkpoint(self.file)

    def _count(self, pl_module):
        self.found["gradients"] += sum(param.grad is not None for param in pl_module.parameters())

    def on_train_end(self, trainer, pl_module):
        (optimizer,) = trainer.optimizers
        self.found["bytes"] = trainer.strategy.traffic.num_bytes / trainer.global_step
        states = [value for state in optimizer.state.values() for value in state.values()]
        self.found["elements"] = sum(x.numel() for x in states if torch.is_tensor(x) and x.ndim)
        self.found["listed"] = all(
            param is own
            for param, own in zip(
                [param for group in optimizer.param_groups for param in group["params"]],
                pl_module.parameters(),
                strict=True,
            )
        )
        self.found["state"] = tensors_of(trainer.strategy.optimizer_state(optimizer))


def tensors_of(saved):
    """The tensors in the state dictionary of an optimizer, by number of the parameter and name."""
    return {
        f"{index}/{name}": value.clone()
        for index, state in saved["state"].items()
        for name, value in state.items()
        if torch.is_tensor(value)
    }


def weights(module):
    """A copy of all parameters, by name."""
    return {name: param.detach().clone() for name, param in module.named_parameters()}


def scaling():
    """A GradScaler on the CPU."""
    return MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=4.0))


def loader():
    """The same batches on all ranks together, whatever their number."""
    sampler = DistributedSampler(batches().dataset, shuffle=False)
    return ResumableDataLoader(sampler.dataset, 8 // dist.get_world_size(), sampler=sampler)


def train(module, folder, resume=None, **settings):
    """Train on this rank; what was found, and the weights."""
    watching = Watching(folder / "middle.ckpt")
    run = trainer(
        folder,
        devices=dist.get_world_size(),
        strategy=lightning_sgd.ShardedStepStrategy(full_gradients=False),
        callbacks=[watching],
        **{"max_steps": NUM_STEPS, "max_epochs": -1, "use_distributed_sampler": False, **settings},
    )
    run.fit(module, loader(), ckpt_path=resume)
    run.save_checkpoint(folder / "after.ckpt")
    (after,) = torch.load(folder / "after.ckpt", weights_only=True)["optimizer_states"]
    patched = [name for name in vars(run.precision_plugin) if name.startswith("clip")]
    found = {"weights": weights(module), "patched": patched, "after": tensors_of(after)}
    found["optimizer"] = weakref.ref(run.optimizers[0])
    return {**watching.found, **found}


def resumed(make, folder):
    """Train from the checkpoint in the middle; the weights, and what the checkpoint holds."""
    file = folder / "middle.ckpt"
    saved = torch.load(file, weights_only=True)
    (optimizer,) = saved["optimizer_states"]
    found = train(Scaled(make), folder, resume=file)
    saved = {"weights": saved["state_dict"], "optimizer": optimizer}
    return {"weights": found["weights"], "optimizer": found["optimizer"], "saved": saved}


def everything(folder, rank):
    """Make all trainings on this rank."""
    run, found = partial(train, folder=folder), {}
    with torchrun(rank, dist.get_world_size()), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        warnings.filterwarnings("error", module="lightning_sgd")
        for name, make in OPTIMIZERS.items():
            found[name] = run(Scaled(make))
            found[name, "resumed"] = resumed(make, folder)
        for algorithm, value in CLIPPING.items():
            settings = {"gradient_clip_val": value, "gradient_clip_algorithm": algorithm}
            found[algorithm] = run(Scaled(OPTIMIZERS["SGD"]), **settings)
        for name in ("Adam", "AdamW"):  # the second unscales gradients in its step
            found[name, "overflow"] = run(Overflowing(OPTIMIZERS[name]), plugins=[scaling()])
        with mock.patch.object(SlicedReplica, "add_up", lambda _, values: values):
            found["broken"] = run(Scaled(OPTIMIZERS["NovoGrad"]))
        found["missing"] = run(Missing(OPTIMIZERS["SGD"]))
        found["wide"] = run(Wide(OPTIMIZERS["SGD"]), max_steps=3)
        module = Manual(OPTIMIZERS["SGD"])
        found["manual"] = run(module) | {"said": module.said}
    gc.collect()
    for each in found.values():
        each["is_freed"] = each.pop("optimizer")() is None
    return found


def by_hand(make, clip=None, skip=None, saved=None, missing=None):
    """The same in plain PyTorch, with whole parameters and the gradient of the whole batch: module and optimizer.

    Args:
        make: Builds the optimizer.
        clip: Called with the parameters before each step.
        skip: Number of a step that is left out.
        saved: Weights and state of the optimizer after the interruption, to go on from.
        missing: Number of ranks of which the last one has no loss in one step.
    """
    module, data = Scaled(make), list(batches())
    optimizer = module.configure_optimizers()
    if saved is not None:
        module.load_state_dict(saved["weights"])
        optimizer.load_state_dict(saved["optimizer"])
    for step in range(0 if saved is None else INTERRUPTED_AT, NUM_STEPS):
        optimizer.zero_grad()
        batch, share = data[step % len(data)], 1.0
        if missing and step == MISSING_AT:
            there = torch.arange(8) % missing != missing - 1
            batch, share = [tensor[there] for tensor in batch], (missing - 1) / missing
        (share * module.training_step(batch, 0)).backward()
        if clip is not None:
            clip(module.parameters())
        if step != skip:
            optimizer.step()
    return module, optimizer
