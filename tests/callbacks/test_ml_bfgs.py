"""CurvatureMonitor: what it logs of mL-BFGS, against pairs made by hand."""

from __future__ import annotations

import math

import pytest
import torch
from support.training import trainer
from support.watching import Lines, Record

from lightning_sgd import MLBFGS, CurvatureMonitor, DigitsClassifier, DigitsDataModule


def train(folder, optimizer, max_steps=11, **settings):
    """Train with the monitor at every step; return its values and messages."""

    class Classifier(DigitsClassifier):
        def configure_optimizers(self):
            return optimizer(self.parameters())

    record, monitor = Record(), CurvatureMonitor(every_n_steps=1, max_overhead=None)
    run = trainer(folder, callbacks=[monitor], max_steps=max_steps, max_epochs=-1, **settings)
    with Lines(record):
        run.fit(Classifier(hidden_sizes=[8]), datamodule=DigitsDataModule(batch_size=256))
    values = {key: float(run.callback_metrics[key]) for key in monitor.metric_keys}
    return values, [text for _, text in record.lines if text.startswith("CurvatureMonitor")]


def test_stats_of_a_quadratic_by_hand():
    # Loss x² + 2y²: the Hessian is diag(2, 4), the steps are along x alone, then y joins.
    w = torch.nn.Parameter(torch.tensor([1.0, 0.0], dtype=torch.float64))
    optimizer = MLBFGS(
        [w], lr=0.1, curvature_every_n_steps=1, beta=0.0, damping=0.0, sigma_high=8.0, momentum=0.0
    )
    assert optimizer.curvature_stats() is None
    scales = torch.tensor([2.0, 4.0], dtype=torch.float64)
    w.grad = scales * w.detach()
    optimizer.step()
    stats = optimizer.curvature_stats()
    assert stats.num_pairs == 0
    assert math.isnan(stats.measured)
    assert (stats.norm_ratio, stats.cosine) == pytest.approx((1, 1))
    w.grad = scales * w.detach()
    optimizer.step()
    # The step along x had the curvature 2, so the direction is half of the gradient.
    stats = optimizer.curvature_stats()
    assert (stats.num_pairs, stats.num_negative, stats.num_skipped) == (1, 0, 0)
    assert (stats.measured, stats.damped) == pytest.approx((2, 2))
    assert (stats.norm_ratio, stats.cosine) == pytest.approx((0.5, 1))
    w.grad = torch.tensor([5.0, 3.0], dtype=torch.float64)  # grows although x falls
    optimizer.step()
    stats = optimizer.curvature_stats()
    assert (stats.num_pairs, stats.num_negative, stats.num_skipped) == (2, 1, 0)
    assert stats.measured < 0
    assert stats.damped == pytest.approx(0.01)


def test_a_training_with_the_optimizer(tmp_path):
    values, (first, last) = train(
        tmp_path, lambda params: MLBFGS(params, lr=0.1, curvature_every_n_steps=3)
    )
    assert "first pair comes with step 6" in first
    assert last.startswith("CurvatureMonitor: 2 pairs, ")
    assert values["ml_bfgs/negative_pairs"] in {0.0, 0.5, 1.0}
    assert 0.01 <= values["ml_bfgs/damped_curvature"] <= 1.5
    assert 0 < values["ml_bfgs/cosine"] <= 1


def test_a_training_that_ends_before_the_first_pair(tmp_path):
    values, (_, last) = train(tmp_path, MLBFGS, max_steps=3)
    assert "ended before the first pair" in last
    assert values["ml_bfgs/norm_ratio"] == pytest.approx(1)


@pytest.mark.usefixtures("verbose")
def test_other_optimizers_have_nothing_to_watch(tmp_path):
    values, (first, last) = train(tmp_path, lambda params: torch.optim.SGD(params, lr=0.1), 2)
    assert "nothing to measure with SGD; use MLBFGS" in first
    assert last.startswith("CurvatureMonitor: no MLBFGS step was taken.")
    assert all(map(math.isnan, values.values()))
