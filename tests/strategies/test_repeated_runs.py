"""Many runs in the same processes, as in a sweep under ``torchrun``."""

from __future__ import annotations

import gc
import signal
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from support.replica_training import Sharded, Whole, flat, loader, on_ranks
from support.settings import SETTINGS
from support.training import trainer
from support.waiting import HANG_TIMEOUT

import lightning_sgd
from lightning_sgd import ByzantineStrategy, GossipPGAStrategy, OverlapLocalSGDStrategy
from lightning_sgd.catalogue import plugins

pytestmark = [pytest.mark.ranks, pytest.mark.filterwarnings("ignore:Adam gets signs")]

EVERY_STRATEGY = [
    (partial(getattr(lightning_sgd, plugin.name), **SETTINGS[plugin.name]), Whole)
    for plugin in plugins("strategy")
]
WITH_FURTHER_CONNECTIONS = [
    (partial(OverlapLocalSGDStrategy, period=2, ranks_per_replica=2), Sharded),
    (partial(ByzantineStrategy, aggregator="mean", ranks_per_replica=2), Whole),
    (partial(ByzantineStrategy, aggregator="median", exchange="gathered"), Whole),
]


def fit(folder, rank, num_ranks, strategy, module, **settings):
    settings = {"devices": num_ranks, "use_distributed_sampler": False, **settings}
    run = trainer(folder, strategy=strategy(timeout=HANG_TIMEOUT), max_steps=3, **settings)
    run.fit(module(), loader(rank, num_ranks), loader(0, 1))
    return run


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    ("num_ranks", "runs"), [(2, EVERY_STRATEGY), (4, WITH_FURTHER_CONNECTIONS)], ids=["2", "4"]
)
def test_new_strategies_add_no_threads_or_descriptors(tmp_path, num_ranks, runs):
    def sweep(rank):
        weights = [flat(fit(tmp_path, rank, num_ranks, *run).lightning_module) for run in runs]
        gc.collect()
        # Rank 0 has a socket for each connection to its store, so no rank may open or close one meanwhile.
        torch.distributed.barrier()
        counts = [len(list(Path("/proc/self", x).iterdir())) for x in ("task", "fd")]
        torch.distributed.barrier()
        return torch.cat(weights), counts

    def work(rank):
        gc.freeze()  # or collecting would copy the pages of the parent
        return sweep(rank), sweep(rank)

    for (weights, counts), (later_weights, later_counts) in on_ranks(tmp_path, num_ranks, work):
        assert torch.equal(later_weights, weights)
        # One group alone has three threads.
        assert all(later <= first + 2 for first, later in zip(counts, later_counts, strict=True))


def test_a_strategy_evaluates_saves_and_trains_after_its_successor(tmp_path):
    def work(rank):
        strategy = partial(OverlapLocalSGDStrategy, period=2, ranks_per_replica=2)
        runs = [fit(tmp_path, rank, 2, strategy, Sharded) for _ in range(2)]
        results = []
        for run in runs:
            module = run.lightning_module
            run.save_checkpoint(tmp_path / "last.ckpt")
            (metrics,) = run.validate(module, loader(0, 1), verbose=False)
            run.fit_loop.epoch_loop.max_steps = 6
            run.fit(module, loader(rank, 2), loader(0, 1))
            results.append((metrics, run.global_step, flat(module).tolist()))
        return results

    for first, second in on_ranks(tmp_path, 2, work):
        assert first == second
        assert first[1] == 6


def test_groups_of_an_interrupted_run_are_not_reused(tmp_path):
    class Interrupt(Callback):
        def on_train_batch_end(self, trainer, *args):
            signal.raise_signal(signal.SIGTERM)
            self.group = trainer.strategy.exchange.group

    def work(rank):
        strategy, interrupt = partial(GossipPGAStrategy, period=4), Interrupt()
        before = fit(tmp_path, rank, 2, strategy, Whole)
        with pytest.raises(SystemExit):
            fit(
                tmp_path,
                rank,
                2,
                partial(strategy, sigterm_every_n_batches=1),
                Whole,
                callbacks=[interrupt],
            )
        after = fit(tmp_path, rank, 2, strategy, Whole)
        assert before.strategy.exchange.group is interrupt.group
        assert after.strategy.exchange.group is not interrupt.group
        assert torch.equal(flat(after.lightning_module), flat(before.lightning_module))

    on_ranks(tmp_path, 2, work)
