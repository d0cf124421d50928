"""Callbacks that keep copies of the weights leave frozen layers alone."""

from __future__ import annotations

import pytest
import torch
from support.freezing import Scheduled
from support.strategy_training import sgd
from support.training import NormalizedRegression, batches, trainer

from lightning_sgd import TailAveraging, TrajectoryRegularization


@pytest.mark.filterwarnings("ignore:Found 1 module")
@pytest.mark.parametrize("batch_norm", ["recalibrate", "average"])
def test_tail_averaging_keeps_the_statistics_of_frozen_batch_norm(tmp_path, batch_norm):
    module, averaging = NormalizedRegression(sgd), TailAveraging(2, batch_norm=batch_norm)
    norm = module.net[1].requires_grad_(False).eval()
    trainer(tmp_path, callbacks=[averaging]).fit(module, batches())
    with averaging.in_place(module):
        assert torch.equal(norm.running_var, torch.ones(8))
    assert not any(name.startswith("net.1.") for (name,) in averaging.state_dict()["names"])


def test_trajectory_regularization_frees_the_anchors_of_frozen_layers(tmp_path):
    callback = TrajectoryRegularization(inner_steps=3)
    trainer(tmp_path, callbacks=[callback]).fit(Scheduled({0: [], 5: [0]}), batches())
    (stage,) = callback.state_dict()["stages"]
    assert [anchor is None for anchor in stage["anchors"]] == [True, True, False, False]
