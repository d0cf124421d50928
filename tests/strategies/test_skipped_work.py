"""What strategies skip or cache between steps changes no result."""

from functools import partial

import pytest
import torch
from support.strategy_training import FORK, Run, ddp, samples, sgd
from support.training import Regression, loss_of
from torch.utils.data import DataLoader

from lightning_sgd import (
    ByzantineStrategy,
    GossipPGAStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
    StochasticSignStrategy,
    StoSign,
)

pytestmark = pytest.mark.ranks


class EverySecondBatch(Regression):
    def __init__(self, make):
        super().__init__(make)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.manual_backward(loss := loss_of(self.net, batch))
        if self.trainer.fit_loop.total_batch_idx % 2:
            self.optimizers().step(closure=lambda: loss)
            self.optimizers().zero_grad()


@pytest.mark.parametrize(
    ("module", "every"), [(Regression, 5), (Regression, 7), (EverySecondBatch, 10)]
)
@pytest.mark.parametrize(
    ("make", "key"),
    [
        (partial(GossipPGAStrategy, period=3), "gossip/consensus_distance"),
        (partial(GossipPGAStrategy, period=2, adaptive=True), "gossip/consensus_distance"),
        (
            partial(OverlapLocalSGDStrategy, period=3, pullback=0.6, fragments=2),
            "overlap/anchor_distance",
        ),
    ],
)
def test_a_distance_does_not_depend_on_the_logging_interval(make, key, module, every, tmp_path):
    # The tests of the methods compare the values of every step with NumPy.
    runs = [
        Run(tmp_path / str(n), make(**FORK), module=module(sgd), log_every_n_steps=n)
        for n in (1, every)
    ]
    always, rarely = (
        [step[key] for step in run.ranks[0]["metrics"][every - 1 :: every]] for run in runs
    )
    assert rarely == always
    assert min(rarely) > 0


class Moving(Regression):
    """Halves its weights before some steps: in place, or into other memory, at times transposed."""

    def __init__(self, in_place):
        super().__init__(sgd)
        self.in_place = in_place

    def on_train_batch_start(self, batch, batch_idx):
        for x in self.parameters() if batch_idx % 2 else ():
            if self.in_place:
                x.data /= 2
            else:
                x.data = (
                    (x.data / 2).t().contiguous().t() if batch_idx == 3 else x.data.contiguous() / 2
                )


def test_the_sharded_step_follows_parameters_to_other_memory(tmp_path):
    ours = Run(tmp_path / "ours", ShardedStepStrategy(**FORK), module=Moving(False))
    peer = Run(tmp_path / "ddp", ddp(), module=Moving(True))
    torch.testing.assert_close(ours.trace, peer.trace)


class Derived(StoSign):
    """Takes the general path, which calls ``draw``."""


def test_a_subclass_of_a_compressor_takes_the_same_steps(tmp_path):
    makers = StochasticSignStrategy, partial(StochasticSignStrategy, Derived())
    plain, derived = (Run(tmp_path / str(i), make(**FORK)) for i, make in enumerate(makers))
    torch.testing.assert_close(derived.trace, plain.trace, rtol=0, atol=0)


class SpoilsAudits(ByzantineStrategy):
    """Rank 4 sends an outlier, which gets no weight, and NaN in its place in each audit."""

    def prepare(self, replica, rows):
        return rows + 100 * (self.global_rank == 4)

    def inspect(self, replica, rows, result):
        return super().inspect(replica, rows * torch.nan if self.global_rank == 4 else rows, result)


def test_a_worker_without_weight_cannot_spoil_an_audit(tmp_path):
    strategies = [SpoilsAudits("filter", 1, audit_every=every, **FORK) for every in (0, 1)]
    runs = [
        Run(tmp_path / str(i), each, ranks=5, data=DataLoader(samples(), 4), max_steps=2)
        for i, each in enumerate(strategies)
    ]
    torch.testing.assert_close(runs[1].trace, runs[0].trace, rtol=0, atol=0)
