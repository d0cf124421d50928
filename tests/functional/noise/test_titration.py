"""Titration against closed forms of linear models, and invariants of its noise."""

from __future__ import annotations

import math
from dataclasses import astuple

import numpy as np
import pytest
import torch
from scipy.stats import norm
from torch import nn

from lightning_sgd import TitrationCurve, noise_probes, titration_curve
from lightning_sgd.functional.noise.titration import (
    NoisyPredictions,
    TitrationSettings,
    noisy_predictions,
)

WEIGHT, BIAS = torch.tensor([1.0, 2.0, 0.5]), 0.3
PROBE = torch.tensor([[1.0, -0.5, 2.0]])
MARGIN = 1.3


def two_classes(x):
    """The first class is ahead by w·x + b."""
    first = x @ WEIGHT + BIAS
    return torch.stack([first, torch.zeros_like(first)], dim=1)


def images(num=30):
    return torch.randn(num, 3, 4, 4, generator=torch.Generator().manual_seed(1))


def network(seed=0):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(
            nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(32, 5)
        )


@pytest.mark.parametrize(("gamma", "temperature"), [(0.9, 1.0), (0.9, 2.0), (0.6, 1.0)])
@pytest.mark.oracle
def test_two_linear_classes_have_a_closed_form(gamma, temperature):
    sigmas, num = np.array([0.5, 1.0, 3.0]), 100_000
    curve = titration_curve(
        two_classes, PROBE, sigmas.tolist(), gamma, temperature, repeats=num, scale=1.0
    )
    spread = sigmas * float(WEIGHT.norm())
    changed = norm.cdf(-MARGIN / spread)
    joint = norm.cdf(-(MARGIN + temperature * math.log(gamma / (1 - gamma))) / spread)
    error = 4 * np.sqrt(0.25 / num)
    assert curve.changed == pytest.approx(changed, abs=error)
    assert curve.joint == pytest.approx(joint, abs=error)
    assert curve.conditional == pytest.approx(joint / changed, abs=0.02)


def test_numbers_computed_by_hand():
    curve = titration_curve(two_classes, PROBE, [0.5, 1.0, 3.0], repeats=200_000, scale=1.0)
    assert curve.joint == pytest.approx([0.00113, 0.06347, 0.30546], abs=0.004)
    assert curve.changed == pytest.approx([0.12824, 0.28523, 0.42500], abs=0.004)


def test_classes_without_a_preference_share_equally():
    # Shares of confident predictions for logits that are standard normal numbers, from 4e6 draws.
    known = {0.8: (0.0999, 0.4266, 0.7010), 0.9: (0.0193, 0.2457, 0.5633)}
    for gamma, shares in known.items():
        curve = titration_curve(
            lambda x: x, torch.zeros(1, 3), [1.0, 2.0, 4.0], gamma, repeats=60_000, scale=1.0
        )
        assert curve.confident == pytest.approx(shares, abs=0.008)
        assert curve.classes == pytest.approx([1 / 3] * 3, abs=0.015)


@pytest.mark.parametrize(("bias", "confident"), [(1.0, False), (3.0, True)])
def test_a_constant_model_never_changes(bias, confident):
    curve = titration_curve(lambda x: torch.tensor([[0.0, bias]]).repeat(len(x), 1), images())
    assert set(curve.joint + curve.changed + curve.conditional) == {0.0}
    assert curve.top_class == (1 if confident else None)
    assert curve.concentration == 1 if confident else math.isnan(curve.concentration)


def test_without_noise_the_score_is_the_share_of_confident_errors():
    labels = torch.tensor([0, 1, 2, 0])
    logits = torch.tensor([[9.0, 0, 0], [9.0, 0, 0], [0, 0, 0.1], [0, 0.1, 0]])
    curve = titration_curve(lambda x: x, logits, [0.0], reference=labels)
    assert curve.joint == (0.25,)
    assert curve.changed == (0.5,)
    assert titration_curve(lambda x: x, logits, [0.0]).changed == (0.0,)


def test_every_probe_has_its_own_noise_whatever_the_batch_size():
    # Exact in any order of summation, so that rounding cannot move a prediction.
    def model(x):
        return x.flatten(1)[:, :5].mul(64).round()

    curves = [titration_curve(model, images(), batch_size=size) for size in (1, 100, 10_000)]
    assert curves[0] == curves[1] == curves[2]
    seen = []
    titration_curve(
        lambda x: seen.append(x) or model(x), torch.cat([images(1)] * 2), [1.0], repeats=3
    )
    noisy = seen[-1]
    assert len(noisy.unique(dim=0)) == 6


@pytest.mark.parametrize("num_parts", [2, 3, 40])
def test_parts_add_up_to_the_same_bits(num_parts):
    settings = TitrationSettings(batch_size=70)
    net = network().eval()
    with torch.no_grad():
        whole = noisy_predictions(net, images(), 1.0, settings)
        parts = [
            noisy_predictions(net, images(), 1.0, settings, i, num_parts) for i in range(num_parts)
        ]
    assert torch.equal(sum(part.classes for part in parts), whole.classes)
    assert torch.equal(sum(part.confidences for part in parts), whole.confidences)


def test_noise_is_measured_in_standard_deviations_of_each_channel():
    scales = torch.tensor([0.1, 1.0, 10.0])[:, None, None]
    seen = []

    def model(x):
        seen.append(x)
        return x.flatten(1)[:, :2]

    probes = images(2000) * scales
    titration_curve(model, probes, [2.0], repeats=1, batch_size=2000)
    added = (seen[1] - probes).std(dim=(0, 2, 3))
    assert added.tolist() == pytest.approx([0.2, 2.0, 20.0], rel=0.03)


def test_a_new_order_of_classes_changes_the_order_alone():
    order = torch.tensor([3, 0, 4, 1, 2])
    net = network().eval()
    curve = titration_curve(net, images())
    other = titration_curve(lambda x: net(x)[:, order], images())
    assert other.classes == tuple(curve.classes[each] for each in order)
    assert (other.joint, other.lift) == (curve.joint, curve.lift)


def test_the_module_stays_as_it_was_also_after_a_failure():
    net = network()
    net[1].eval()
    before = {name: value.clone() for name, value in net.state_dict().items()}
    state = torch.get_rng_state()
    titration_curve(net, images())
    with pytest.raises(RuntimeError):
        titration_curve(net, torch.randn(4, 7, 4, 4, generator=torch.Generator().manual_seed(0)))
    assert [part.training for part in net] == [True, False, True, True, True]
    assert all(torch.equal(before[name], value) for name, value in net.state_dict().items())
    assert torch.equal(torch.get_rng_state(), state)


def test_a_method_is_measured_like_its_module():
    net = nn.Sequential(network(), nn.Dropout(0.5))
    assert titration_curve(net.forward, images()) == titration_curve(net, images())
    assert net.training


def test_intervals_by_class_are_those_of_a_binomial_where_every_probe_is_drawn_once():
    settings = TitrationSettings([1.0, 2.0], repeats=1)
    labels = torch.arange(1000).lt(300).long()[:, None].repeat(1, 3)
    confidences = torch.ones(1000, 2)
    confidences[600:, 1] = 0.5  # unsure at the second level
    found = NoisyPredictions(labels, confidences, 2)
    shares, low, high = found.class_intervals(settings)
    assert shares.tolist() == [[0.7, 0.3], [0.3, 0.3]]
    width = 2 * 1.96 * math.sqrt(0.3 * 0.7 / 1000)
    assert (high - low).flatten().tolist() == pytest.approx([width] * 4, rel=0.2)
    assert found.curve(settings).class_shares == pytest.approx(shares.mean(dim=0).tolist())


def test_the_interval_covers_the_share_of_many_probes():
    def share(probes, seed):
        return titration_curve(lambda x: 3 * x + torch.tensor([1.0, 0, 0]), probes, seed=seed)

    def draw(num, seed):
        return torch.randn(num, 3, generator=torch.Generator().manual_seed(seed))

    true = share(draw(20_000, 0), 0).concentration
    curves = [share(draw(60, seed), seed) for seed in range(1, 61)]
    covered = sum(curve.low <= true <= curve.high for curve in curves)
    assert covered >= 50


def test_few_confident_predictions_have_no_interval():
    confidences = torch.zeros(10, 1)
    confidences[:3] = 1
    found = NoisyPredictions(torch.zeros(10, 2, dtype=torch.int64), confidences, 2)
    curve = found.curve(TitrationSettings([1.0], repeats=1))
    assert (curve.num_confident, curve.concentration) == (3, 1.0)
    assert math.isnan(curve.low)


def test_noise_images_fill_the_range():
    probes = noise_probes(50, (3, 5, 5), torch.Generator().manual_seed(0)).flatten(1)
    assert probes.amin(dim=1).eq(0).all()
    assert probes.amax(dim=1).eq(1).all()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"probes": torch.ones(4, 3, dtype=torch.uint8)}, "`probes` to be floating-point"),
        ({"probes": torch.ones(4, 3)}, "`probes` to be inputs that differ"),
        ({"model": lambda x: torch.stack([x, x])}, "Keep the batch as their first"),
        ({"model": lambda x: [x]}, "`model` to be a function that returns logits"),
        ({"sigmas": []}, "`sigmas` to be numbers"),
        ({"sigmas": [-1.0]}, "`sigmas` to be numbers"),
        ({"gamma": 1.0}, r"`gamma` to be in \[0, 1\)"),
        ({"temperature": 0.0}, "`temperature` to be a positive number"),
        ({"repeats": 0}, "`repeats` to be at least 1"),
        ({"reference": torch.zeros(3)}, r"`reference` to be class indices .* of shape \(3,\)"),
    ],
)
def test_refusals(settings, message):
    with pytest.raises(ValueError, match=message):
        titration_curve(**{"model": lambda x: x.flatten(1)[:, :3], "probes": images(), **settings})


def test_a_curve_is_plain_numbers():
    curve = titration_curve(network(), images())
    assert isinstance(curve, TitrationCurve)
    leaves = [
        each for part in astuple(curve) for each in (part if isinstance(part, tuple) else [part])
    ]
    assert {type(each) for each in leaves} == {int, float}


def test_a_model_that_has_diverged_is_not_insensitive():
    curve = titration_curve(lambda x: torch.full((len(x), 3), torch.nan), torch.randn(20, 4))
    assert math.isnan(curve.area)
    assert all(map(math.isnan, curve.changed))
