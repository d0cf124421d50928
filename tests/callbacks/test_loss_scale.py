"""Extra backward passes under ``16-mixed`` against float32: small gradients survive, large ones are not lost."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from support.training import trainer
from support.waiting import HANG_TIMEOUT
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import PrioritySampling, priority_mean
from lightning_sgd.callbacks._monitoring.extra_batches import gradient_of

X = 1 + torch.rand(4, 3, generator=torch.Generator().manual_seed(0))
UNDERFLOWS, OVERFLOWS = 1e-8, 10.0


def half():
    return MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**16))


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("factor", [UNDERFLOWS, OVERFLOWS])
def test_extra_gradients_are_those_of_float32(tmp_path, factor, reentrant):
    plugin, masks = half(), []
    net, before = nn.Linear(3, 8), plugin.scaler.state_dict()

    def loss_fn(module, batch):
        x = (batch["x"] if reentrant else batch.pop("x")).requires_grad_()
        masks.append(torch.rand(4, 8) < 0.5)
        return factor * (checkpoint(module, x, use_reentrant=reentrant).float() * masks[-1]).sum()

    with torch.no_grad():
        found = gradient_of(trainer(tmp_path, plugins=[plugin]), net, {"x": X.clone()}, loss_fn)
    if not reentrant:  # which draws a mask to find out that it is
        assert len(masks) == (3 if factor == OVERFLOWS else 1)
        assert all(torch.equal(mask, masks[0]) for mask in masks)
    expected = [factor * masks[-1].float().T @ X, factor * masks[-1].sum(0)]
    torch.testing.assert_close(found, expected, rtol=2e-3, atol=0)
    assert plugin.scaler.state_dict() == before


class Sums(LightningModule):
    """The gradient of a sample is its factor times (x, 1), and the factor itself with respect to the output."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 1)

    def training_step(self, batch):
        x, factors = batch
        outputs = self.layer(x)
        return priority_mean(factors * outputs.float().sum(1), outputs)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


@pytest.mark.parametrize("score", ["grad_norm", "grad_norm_bound"])
def test_scores_by_backward_passes_are_those_of_float32(tmp_path, score):
    factors = torch.tensor([UNDERFLOWS, 1.0, OVERFLOWS, 2 * UNDERFLOWS])
    callback = PrioritySampling(score=score, half_life=None, save_figure=False)
    run = trainer(tmp_path, callbacks=[callback], plugins=[half()], max_epochs=2)
    run.fit(Sums(), DataLoader(TensorDataset(X, factors), batch_size=4, shuffle=True))
    lengths = (X.square().sum(1) + 1).sqrt() if score == "grad_norm" else 1
    torch.testing.assert_close(
        callback.run.sampler.table.scores, factors * lengths, rtol=2e-3, atol=0
    )


class OverflowsOnOneRank(Sums):
    def on_train_start(self):
        calls = []

        def loss_fn(module, x):
            calls.append(x)
            return (UNDERFLOWS, OVERFLOWS)[self.global_rank] * module.layer(x).float().sum()

        gradient_of(self.trainer, self, X, loss_fn)
        assert len(calls) == 3


@pytest.mark.ranks
def test_ranks_repeat_a_pass_together_because_it_may_contain_collectives(tmp_path):
    strategy = DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT)
    run = trainer(tmp_path, plugins=[half()], devices=2, strategy=strategy, max_steps=1)
    run.fit(OverflowsOnOneRank(), DataLoader(TensorDataset(X, torch.ones(4)), batch_size=2))
