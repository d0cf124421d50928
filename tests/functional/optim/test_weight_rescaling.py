"""Weight rescaling against numbers by hand, and against what the paper's analysis says of scale-free weights."""

from __future__ import annotations

import copy
import math

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from lightning_sgd.functional.optim.weight_rescaling import (
    effective_lr,
    equilibrium_norm,
    rescale_state_,
    rescale_weights_,
    reset_state_,
    scale_,
    scale_variances_,
    weight_norms,
)

TINY_EPS = 1e-40
"""For batch normalisation in double precision; torch takes no 0."""


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def network():
    """A linear layer in front of a batch normalisation, in double precision."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        net = nn.Sequential(
            nn.Linear(5, 7), nn.BatchNorm1d(7, eps=TINY_EPS), nn.ReLU(), nn.Linear(7, 3)
        )
    return net.double()


def gradient(net, step=0):
    x, y = normal(16, 5, seed=step), torch.arange(16) % 3
    net.zero_grad()
    cross_entropy(net(x), y).backward()
    return net[0].weight.grad


@pytest.mark.oracle
def test_by_hand():
    # W = (3, 4), ν = 1: W = (0.6, 0.8), s = 0.2; bias and mean × 0.2, variance × 0.04.
    weight, bias, mean, variance = (torch.tensor(v) for v in ([[3.0, 4.0]], [5.0], [10.0], [2.0]))
    (scale,) = rescale_weights_([weight], 1.0)
    scale_([bias, mean], [scale, scale])
    scale_variances_([variance], [scale], [0.0])
    found = [weight.flatten(), bias, mean, variance]
    torch.testing.assert_close(torch.cat(found), torch.tensor([0.6, 0.8, 1.0, 2.0, 0.08]))


@pytest.mark.parametrize("granularity", ["layer", "filter"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_every_norm_is_the_target_and_a_second_time_changes_nothing(granularity, dtype):
    weights = [normal(6, 3, 3, 3).to(dtype), normal(40, 30, seed=1).to(dtype)]
    weights[0] = weights[0].to(memory_format=torch.channels_last)
    rescale_weights_(weights, 2.5, granularity)
    once = copy.deepcopy(weights)
    rounding = {"rtol": 8e-3 if dtype == torch.bfloat16 else 1e-6, "atol": 0.0}
    for weight in weights:
        rows = weight.double().flatten(1)
        norms = rows.norm(dim=1) if granularity == "filter" else rows.norm()[None]
        torch.testing.assert_close(norms, torch.full_like(norms, 2.5), **rounding)
    rescale_weights_(weights, 2.5, granularity)
    torch.testing.assert_close(weights, once, **rounding)


def test_what_is_zero_stays_zero():
    weight = torch.tensor([[0.0, 0.0], [3.0, 4.0]])
    (scales,) = rescale_weights_([weight], 1.0, "filter")
    assert scales.tolist() == pytest.approx([1.0, 0.2])
    assert weight[0].tolist() == [0.0, 0.0]


@pytest.mark.parametrize("eps", [1e-5, 1e-2])
def test_the_variance_undoes_the_scale_also_where_eps_is_not_small(eps):
    x, mean, variance, scale = normal(9, 4), normal(4, seed=1), normal(4, seed=2).square(), 3.0
    expected = (x - mean) / (variance + eps).sqrt()
    scale_variances_([variance], [torch.tensor(scale, dtype=torch.float64)], [eps])
    torch.testing.assert_close((scale * x - scale * mean) / (variance + eps).sqrt(), expected)


def test_gradients_are_orthogonal_and_sgd_only_makes_weights_longer():
    net, lr = network(), 0.3
    for step in range(5):
        weight, grad = net[0].weight.detach().clone(), gradient(net, step)
        # For each filter alone, because batch normalisation is for each alone.
        inner = (weight * grad).sum(dim=1) / (weight.norm(dim=1) * grad.norm(dim=1))
        assert inner.abs().max() < 1e-13
        torch.optim.SGD(net.parameters(), lr).step()
        expected = weight.square().sum(dim=1) + lr**2 * grad.square().sum(dim=1)
        torch.testing.assert_close(
            net[0].weight.detach().square().sum(dim=1), expected, rtol=1e-13, atol=0.0
        )


@pytest.mark.parametrize(
    ("make", "power"),
    [
        (lambda params, lr: torch.optim.SGD(params, lr, momentum=0.9), 2),
        (lambda params, lr: torch.optim.Adam(params, lr, eps=1e-30), 1),
    ],
    ids=["SGD", "Adam"],
)
@pytest.mark.oracle
def test_the_same_path_at_another_norm(make, power):
    # (w, η, state of g) and (cw, c²η, state of g/c) point in the same direction for all time.
    ours, theirs, lr, c = network(), network(), 0.05, 0.37
    optimizers = [make(net[0].parameters(), lr) for net in (ours, theirs)]
    for step in range(60):
        if step == 20:  # in the middle, where there is a state
            scale_(list(ours[0].parameters()), [torch.tensor(c)] * 2)
            for state in optimizers[0].state.values():
                rescale_state_(state, torch.tensor(c))
            optimizers[0].param_groups[0]["lr"] = c**power * lr
        for net, optimizer in zip((ours, theirs), optimizers, strict=True):
            gradient(net, step)
            optimizer.step()
    mine, other = ours[0].weight.detach(), theirs[0].weight.detach()
    torch.testing.assert_close(mine / c, other, rtol=1e-7, atol=1e-9)
    assert (other - network()[0].weight).abs().max() > 0.1
    norms = [weight_norms([weight]) for weight in (mine, other)]
    rates = [effective_lr(r, n, power) for r, n in zip((c**power * lr, lr), norms, strict=True)]
    torch.testing.assert_close(*rates)


@pytest.mark.parametrize("name", ["SGD", "Adam"])
def test_after_a_reset_the_next_step_is_the_first(name):
    settings = {"SGD": {"lr": 0.1, "momentum": 0.9}, "Adam": {"lr": 0.1, "amsgrad": True}}[name]
    params = [nn.Parameter(torch.ones(3)) for _ in range(2)]
    used, new = (getattr(torch.optim, name)([param], **settings) for param in params)
    for grad in ([1.0, 2.0, 3.0], [-1.0, 0.5, 2.0]):
        params[0].grad = torch.tensor(grad)
        used.step()
    reset_state_(used.state[params[0]])
    params[0].data.fill_(1.0)
    for param, optimizer in zip(params, (used, new), strict=True):
        param.grad = torch.tensor([0.3, -0.2, 0.1])
        optimizer.step()
    torch.testing.assert_close(*params)


@pytest.mark.parametrize(
    ("momentum", "norm", "angle"), [(0.0, 1.4953, 0.04472), (0.9, 2.6591, 0.03244)]
)
def test_weight_decay_leads_to_the_norm_and_angle_of_the_formula(momentum, norm, angle):
    # Random gradients of norm 1/‖w‖, orthogonal to w, as normalised layers have them; torch's SGD makes the steps.
    lr, decay, num_steps = 0.1, 0.01, 4000
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(num_steps, 100, generator=generator, dtype=torch.float64)
    weight = nn.Parameter(norm * noise[0] / noise[0].norm())
    optimizer = torch.optim.SGD([weight], lr, momentum=momentum, weight_decay=decay)
    norms, angles = [], []
    for row in noise:
        before = weight.detach().clone()
        length = before.norm()
        tangent = row - (row @ before) / length**2 * before
        weight.grad = tangent / tangent.norm() / length
        optimizer.step()
        now = weight.detach()
        norms.append(now.norm())
        angles.append(torch.acos((before @ now / length / norms[-1]).clamp(max=1.0)))
    late = slice(num_steps // 4, None)
    assert equilibrium_norm(lr, decay, 1.0, momentum) == pytest.approx(norm, abs=5e-5)
    assert torch.stack(norms[late]).mean().item() == pytest.approx(norm, rel=1e-2)
    assert math.sqrt(2 * lr * decay / (1 + momentum)) == pytest.approx(angle, abs=5e-6)
    assert torch.stack(angles[late]).mean().item() == pytest.approx(angle, rel=1e-2)
