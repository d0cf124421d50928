"""Runs of replicas that save after a step and resume mid-epoch; many of them fit in one set of processes."""

from __future__ import annotations

import warnings

import torch
import torch.distributed.checkpoint  # or every forked rank imports it
from lightning.pytorch import seed_everything
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

from lightning_sgd import ResumableDataLoader
from support.checkpoint_training import SaveEvery
from support.replica_training import Whole, batches, flat
from support.training import trainer
from support.waiting import HANG_TIMEOUT

SAVED_AT, STEPS = 4, 7


class Tied(Whole):
    """Has dropout, buffers that differ between ranks, a tied weight, a frozen one, and empty shards."""

    def __init__(self, width=5):
        super().__init__()
        self.save_hyperparameters()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            first, second = torch.nn.Linear(width, width), torch.nn.Linear(width, width)
            second.weight = first.weight
            self.net = torch.nn.Sequential(
                torch.nn.Linear(4, width),
                torch.nn.BatchNorm1d(width),
                first,
                torch.nn.Dropout(0.2),
                second,
                torch.nn.Linear(width, 1),
            ).double()
        self.net[0].bias.requires_grad_(False)


class ShardedTied(Tied):
    def configure_model(self):
        if not any(hasattr(param, "device_mesh") for param in self.parameters()):
            for part in (self.net[0], self.net):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])


def loader(rank, num_ranks):
    x, y = (torch.cat(each) for each in zip(*batches(rank, num_ranks), strict=True))
    return ResumableDataLoader(TensorDataset(x, y), batch_size=24 // num_ranks)


def make_trainer(folder, num_ranks, strategy, callbacks=(), **settings):
    settings = {"max_epochs": -1, "max_steps": STEPS, "num_sanity_val_steps": 0, **settings}
    return trainer(
        folder,
        devices=num_ranks,
        strategy=strategy(timeout=HANG_TIMEOUT),
        callbacks=list(callbacks),
        use_distributed_sampler=False,
        **settings,
    )


def fit(folder, rank, num_ranks, strategy, module, *, resume=None, callbacks=(), **settings):
    """Train, and save ``4.ckpt`` unless resuming; return the final weights and buffers, and the warnings."""
    seed_everything(rank + (0 if resume is None else 100), verbose=False)
    saving = [SaveEvery(folder, [SAVED_AT])] if resume is None else []
    module, run = (
        module(),
        make_trainer(folder, num_ranks, strategy, [*callbacks, *saving], **settings),
    )
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run.fit(module, loader(rank, num_ranks), ckpt_path=resume)
    values = torch.cat([flat(module), *(buffer.flatten() for buffer in module.buffers())])
    return values, [str(each.message) for each in caught]
