"""The learning rate that mL-BFGS chooses when it is given none."""

from __future__ import annotations

import copy

import pytest
import torch
from support.parameters import parameters, run
from torch import nn
from torch.nn.functional import cross_entropy

from lightning_sgd import MLBFGS


def rates(optimizer):
    return [group["lr"] for group in optimizer.param_groups]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 0.02),
        ({"direction_norm": "unit"}, 0.1),
        ({"direction_norm": "graft"}, 0.1),
        ({"variant": "reference"}, 0.1),
        ({"damping": 0.5}, 0.05),
        ({"damping": "5e-1"}, 0.05),
        ({"damping": 0.0}, 0.01),
        ({"damping": 0.0, "max_norm_ratio": None}, 0.001),
        ({"max_norm_ratio": 2.0}, 0.05),
        ({"curvature_scale": 0.1}, 0.002),
        ({"curvature_scale": 100.0}, 0.1),
        ({"curvature_scale": "auto"}, 0.02),
    ],
    ids=str,
)
def test_the_default_follows_the_settings_of_the_optimizer_or_group(settings, expected):
    optimizer = MLBFGS(parameters(), **settings)
    assert [optimizer.defaults["lr"], *rates(optimizer)] == [expected, expected]
    assert rates(MLBFGS([{"params": parameters(), **settings}])) == [expected]
    assert rates(MLBFGS([{"params": parameters(), **settings}], lr=0.02)) == [0.02]
    assert rates(MLBFGS([{"params": parameters(), "lr": 0.3, **settings}])) == [0.3]


def test_a_copy_chooses_the_rate_of_a_new_group():
    optimizer = copy.deepcopy(MLBFGS(parameters(), direction_norm="unit"))
    optimizer.add_param_group({"params": parameters(), "direction_norm": None})
    assert rates(optimizer) == [0.1, 0.02]


def test_a_step_on_a_flat_loss_is_as_long_as_that_of_sgd_at_the_authors_rate():
    w = nn.Parameter(torch.zeros(2, dtype=torch.float64))
    optimizer = MLBFGS([w], momentum=0.0)
    w.grad = torch.tensor([3.0, 4.0], dtype=torch.float64)
    for _ in range(110):
        before = w.detach().clone()
        optimizer.step()
    torch.testing.assert_close(before - w.detach(), 0.1 * w.grad)


def test_a_state_saved_at_the_old_default_keeps_its_rate():
    params = parameters()
    old = MLBFGS(params, lr=0.1, curvature_every_n_steps=2)
    run(old, params, steps=5)
    copies = copy.deepcopy(params)
    resumed = MLBFGS(copies, curvature_every_n_steps=2)
    resumed.load_state_dict(old.state_dict())
    run(old, params, steps=5)
    run(resumed, copies, steps=5)
    torch.testing.assert_close(copies, params, rtol=0, atol=0)


def test_the_default_trains_a_network_that_the_authors_rate_does_not():
    def final_loss(make):
        # Overlapping classes with nonnegative, correlated features, like pixels.
        torch.manual_seed(0)
        y = torch.arange(2048) % 10
        x = (torch.randn(10, 16)[y] + 1.5 * torch.randn(2048, 16)) @ torch.randn(16, 64)
        x = (x / 4).relu()
        net = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        optimizer = make(net.parameters())
        for batch in torch.randint(2048, (400, 64)):
            optimizer.zero_grad()
            cross_entropy(net(x[batch]), y[batch]).backward()
            optimizer.step()
        return cross_entropy(net(x), y).item()

    control = final_loss(lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9))
    assert final_loss(MLBFGS) < 1.2 * control
    assert not final_loss(lambda params: MLBFGS(params, lr=0.1)) < 2 * control
