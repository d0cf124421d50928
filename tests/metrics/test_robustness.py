"""RobustAccuracy and RobustLoss, against a linear model, in a validation of Lightning, and over ranks."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from support.processes import run_ranks
from support.training import trainer
from torch.nn.functional import softplus
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MetricCollection

from lightning_sgd import LpAttack, RobustAccuracy, RobustLoss

X = torch.linspace(-1, 1, 20)[:, None]
Y = (X[:, 0] > 0).long()
EPS = 0.3
ATTACK = LpAttack("linf", EPS, bounds=None)


class Threshold(LightningModule):
    """Is right on every sample, and loses those within ε of 0."""

    def __init__(self):
        super().__init__()
        self.factor = torch.nn.Parameter(torch.ones(()))
        self.metrics = MetricCollection([RobustAccuracy(ATTACK), RobustLoss(ATTACK)])
        self.num_calls = 0

    def forward(self, x):
        self.num_calls += 1
        return torch.cat([-x, x], dim=1) * self.factor

    def validation_step(self, batch, batch_idx):
        self.metrics.update(self, *batch)

    def on_validation_epoch_end(self):
        self.log_dict(self.metrics.compute())


MARGINS = X[:, 0].abs() - EPS
EXPECTED = {
    "RobustAccuracy": (MARGINS > 0).float().mean().item(),
    "RobustLoss": softplus(-2 * MARGINS).mean().item(),
}


def test_in_a_validation_of_lightning(tmp_path):
    # `validate` runs in inference mode, where torch refuses gradients of the batch.
    data = DataLoader(TensorDataset(X, Y), batch_size=6)
    (found,) = trainer(tmp_path).validate(Threshold(), data, verbose=False)
    assert found == pytest.approx(EXPECTED, rel=1e-5)


def test_a_collection_attacks_once_for_both():
    model = Threshold()
    model.metrics.update(model, X, Y)  # the first time it finds out that their states are equal
    model.num_calls = 0
    model.metrics.update(model, X, Y)
    assert model.num_calls == ATTACK.steps + 3


@pytest.mark.ranks
def test_ranks_add_up(tmp_path):
    def work(rank):
        metrics = MetricCollection([RobustAccuracy(ATTACK), RobustLoss(ATTACK)])
        own = slice(0, 5) if rank == 0 else slice(5, None)
        metrics.update(Threshold(), X[own], Y[own])
        return {name: value.item() for name, value in metrics.compute().items()}

    assert run_ranks(work, 2, tmp_path) == [pytest.approx(EXPECTED, rel=1e-5)] * 2


def test_without_classes_there_is_no_accuracy():
    attack = LpAttack("linf", EPS, bounds=None, loss_fn=torch.nn.functional.mse_loss)
    metric = RobustAccuracy(attack)
    metric.update(torch.nn.Identity(), X, X)
    assert metric.compute().isnan()


def test_arguments_that_are_none_are_refused():
    with pytest.raises(ValueError, match="`attack` to be an LpAttack"):
        RobustAccuracy("linf")
    with pytest.raises(ValueError, match="`model` to be a module or a function, got a Tensor"):
        RobustAccuracy(ATTACK).update(X, Y, Y)
    with pytest.raises(ValueError, match="`targets` to be a tensor, got a str"):
        RobustAccuracy(ATTACK).update(Threshold(), X, "cat")


def test_an_adversary_with_targets_is_refused():
    """It would help the model to the right answers."""
    with pytest.raises(ValueError, match="`targeted` to be False in `attack`"):
        RobustAccuracy(LpAttack("linf", 0.1, targeted=True))
