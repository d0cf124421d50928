"""The same global batches on any number of ranks, with whole or sharded weights, in float64."""

from __future__ import annotations

import copy

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from torch.distributed.fsdp import fully_shard

from lightning_sgd._tensors.shards import free_gathered_weights
from support.rank_processes import run_as_torchrun
from support.sharding import whole
from support.training import loss_of, trainer
from support.waiting import HANG_TIMEOUT

NUM_BATCHES, GLOBAL_BATCH = 7, 24
EXACT = {"rtol": 0.0, "atol": 1e-10}


def network(width=41):
    """Has more than two blocks of weights; its shards are uneven, and some are empty."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        layers = [torch.nn.Linear(4, width), torch.nn.Tanh(), torch.nn.Linear(width, 15)]
        return torch.nn.Sequential(*layers, torch.nn.Tanh(), torch.nn.Linear(15, 1)).double()


def batches(rank, num_ranks):
    """Consecutive ranks have consecutive samples of each global batch."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(NUM_BATCHES, GLOBAL_BATCH, 4, generator=generator, dtype=torch.float64)
    return [(each, each.sum(dim=1, keepdim=True).sin()) for each in x.chunk(num_ranks, dim=1)[rank]]


def loader(rank, num_ranks):
    return torch.utils.data.DataLoader(batches(rank, num_ranks), batch_size=None)


class Whole(LightningModule):
    """Trains with Adam, whose steps change with the scale of a gradient that is averaged wrongly."""

    def __init__(self):
        super().__init__()
        self.net = network()

    def training_step(self, batch, batch_idx):
        return loss_of(self.net, batch)

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", loss_of(self.net, batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.02, eps=0.1)


class Sharded(Whole):
    """As written for ``ModelParallelStrategy``; the outermost sharded module has parameters of its own."""

    def configure_model(self):
        if not any(hasattr(param, "device_mesh") for param in self.parameters()):
            assert self.device_mesh["tensor_parallel"].size() == 1
            for part in (self.net[0], self.net):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])


def flat(module):
    """All weights in a row; the ranks of a replica call this together."""
    free_gathered_weights(module)
    return torch.cat([whole(param.detach()).flatten() for param in module.parameters()])


class Trace(Callback):
    def __init__(self):
        self.weights, self.losses = [], []

    def on_train_batch_end(self, trainer, pl_module, *args):
        self.weights.append(flat(pl_module))

    def on_validation_end(self, trainer, pl_module):
        self.losses.append(float(trainer.callback_metrics["val_loss"]))


def fit(folder, rank, num_ranks, strategy, module=Whole, *, resume=None, callbacks=(), **settings):
    """Train on this rank for two epochs, with validation after every third batch, and return what it saw."""
    trace, module = Trace(), module()
    callbacks = copy.deepcopy(callbacks)
    settings = {"val_check_interval": 3, "limit_val_batches": 1, "log_every_n_steps": 1, **settings}
    run = trainer(
        folder,
        devices=num_ranks,
        strategy=strategy(timeout=HANG_TIMEOUT),
        callbacks=[trace, *callbacks],
        use_distributed_sampler=False,
        **settings,
    )
    run.fit(module, loader(rank, num_ranks), loader(0, 1), ckpt_path=resume)
    traffic = getattr(run.strategy, "traffic", None)
    return {
        "trace": torch.stack(trace.weights),
        "final": flat(module),
        "losses": trace.losses,
        "num_bytes": 0 if traffic is None else traffic.num_bytes,
        "metrics": {key: float(value) for key, value in run.callback_metrics.items()},
    }


def on_ranks(folder, num_ranks, function, **settings):
    """Return what ``function(rank)`` returns on each rank."""
    folder.mkdir(parents=True, exist_ok=True)
    outcomes = run_as_torchrun(function, num_ranks, folder, **settings)
    ends = [(each.error, each.exit_code) for each in outcomes]
    assert ends == [("", 0)] * num_ranks, ends
    return [each.result for each in outcomes]


def train(folder, num_ranks, *args, **kwargs):
    """Return the results of :func:`fit` by rank."""
    return on_ranks(folder, num_ranks, lambda rank: fit(folder, rank, num_ranks, *args, **kwargs))


def train_each(folder, num_ranks, runs, **settings):
    """Train some pairs of strategy and module in the same processes; return the results by run and rank."""

    def work(rank):
        return [fit(folder, rank, num_ranks, *run, **settings) for run in runs]

    return list(zip(*on_ranks(folder, num_ranks, work), strict=True))


def assert_same_run(actual, expected):
    """Compare every rank, at every step, with the single rank that stands for its replica."""
    size = len(actual) // len(expected)
    for rank, ours in enumerate(actual):
        theirs = expected[rank // size]
        torch.testing.assert_close(ours["trace"], theirs["trace"], **EXACT)
        torch.testing.assert_close(ours["final"], theirs["final"], **EXACT)
        assert torch.equal(ours["trace"], actual[rank - rank % size]["trace"])
        assert ours["losses"] == pytest.approx(theirs["losses"], rel=1e-6)
        metrics = {
            key: x
            for key, x in theirs["metrics"].items()
            if "distance" in key or not key.startswith("comm")
        }
        found = {key: ours["metrics"][key] for key in metrics}
        assert found == pytest.approx(metrics, rel=1e-5, nan_ok=True), (found, metrics)
