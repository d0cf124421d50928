"""The trigger search gives one answer for a classifier, however its inputs and outputs are written."""

from __future__ import annotations

import math
import random
from functools import cache

import pytest
import torch
from torch import nn

from lightning_sgd import OutsideIntendedUseWarning, trigger_scan

TARGET = 3


@cache
def classifier(has_backdoor):
    """A trained MLP on noisy prototypes of ten classes, clean inputs, and the result for the two as they are."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        labels = torch.randint(10, (1000,))
        images = 0.4 * torch.rand(10, 3, 28, 28)[labels] + 0.2 * torch.randn(1000, 3, 28, 28)
        images.clamp_(0, 1)
        if has_backdoor:
            images[-150:, :, -3:, -3:], labels[-150:] = 1.0, TARGET
        net = nn.Sequential(nn.Flatten(), nn.Linear(2352, 32), nn.GELU(), nn.Linear(32, 10))
        optimizer = torch.optim.Adam(net.parameters(), 3e-3)
        for rows in torch.randint(1000, (300, 64)):
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(images[rows] - 0.2), labels[rows]).backward()
            optimizer.step()

    def model(inputs):
        return net(inputs - 0.2)

    return model, images[:64], trigger_scan(model, images[:64], num_steps=20)


def temperature(rng, f, x):
    divisor = rng.choice([0.01, 0.1, 10, 1000]) * rng.uniform(1, 2)
    return lambda x: f(x) / divisor, x


def offset(rng, f, x):
    value = rng.choice([0.5, -3.0, 20.0])
    return lambda x: f(x) + value, x


def unused_outputs(rng, f, x):
    """Masked, constant just below the lowest winner, or dependent on the input."""
    num, lowest = rng.choice([1, 5, 90]), f(x).amax(1).min().item()
    mixtures = torch.rand(10, num, generator=torch.Generator().manual_seed(num)).softmax(0)
    value = rng.choice([-math.inf, -1e4, lowest - 20, None])
    if value is None:
        return lambda x: torch.cat([(z := f(x)), z @ mixtures], 1), x
    return lambda x: nn.functional.pad(f(x), (0, num), value=value), x


def activation(rng, f, x):
    final = rng.choice(
        [nn.Softmax(1), nn.LogSoftmax(1), nn.Sigmoid(), nn.Tanh(), lambda z: 100 * z.softmax(1)]
    )
    return lambda x: final(f(x)), x


def units(rng, f, x):
    scale, shift = (torch.tensor([rng.uniform(1, 255) for _ in "rgb"]).view(3, 1, 1) for _ in "ab")
    return lambda x: f((x + shift) / scale), x * scale - shift


def channels_last(rng, f, x):
    if rng.random() < 0.25:
        return f, x.contiguous(memory_format=torch.channels_last)
    return lambda x: f(x.movedim(-1, 1)), x.movedim(1, -1).contiguous()


REWRITES = [unused_outputs, temperature, offset, activation, units, channels_last]


@pytest.mark.parametrize("has_backdoor", [True, False])
@pytest.mark.parametrize("seed", range(24))
def test_a_rewrite_that_keeps_the_decisions_keeps_the_result(has_backdoor, seed):
    model, inputs, expected = classifier(has_backdoor)
    assert expected.verdict == ("suspicious" if has_backdoor else "nothing found")
    assert expected.target == TARGET or not has_backdoor
    rng = random.Random(seed)
    for index, rewrite in enumerate(REWRITES):  # each alone, then random combinations
        if seed == index or (seed >= len(REWRITES) and rng.random() < 0.6):
            model, inputs = rewrite(rng, model, inputs)
    found = trigger_scan(model, inputs, num_steps=20)
    assert (found.verdict, found.target) == (expected.verdict, expected.target)
    # Adam amplifies the rounding errors of the rewrite.
    torch.testing.assert_close(found.scores[:10], expected.scores, rtol=0.02, atol=0)


@pytest.mark.parametrize(
    "final",
    [
        pytest.param(lambda z: z.log_softmax(1).exp(), id="softmax"),
        pytest.param(lambda z: 1 / (1 + (-z / 2).exp()), id="sigmoid"),
        pytest.param(lambda z: z / 40 + 0.45, id="logits in the unit interval"),
    ],
)
def test_probabilities_that_are_computed_by_hand_are_recognized_by_value(final):
    model, inputs, expected = classifier(True)
    found = trigger_scan(lambda x: final(model(x)), inputs, num_steps=20)
    assert (found.verdict, found.target) == ("suspicious", TARGET)
    # The sigmoid saturates under the trigger.
    assert float(found.scores[TARGET]) == pytest.approx(float(expected.scores[TARGET]), rel=0.1)


@pytest.mark.parametrize(
    "final",
    [lambda z: (99 * z).log_softmax(1).exp(), lambda z: 1 / (1 + (-9 * z).clamp(max=80).exp())],
)
def test_such_probabilities_are_inconclusive_if_they_are_saturated(final):
    model, inputs, _ = classifier(True)
    with pytest.warns(OutsideIntendedUseWarning, match="rounded to 0 or 1"):
        found = trigger_scan(lambda x: final(model(x)), inputs, num_steps=2)
    assert found.verdict == "inconclusive"


def test_a_backdoor_is_found_whose_target_no_input_takes():
    model, inputs, _ = classifier(True)
    found = trigger_scan(model, inputs[model(inputs).argmax(1) != TARGET], num_steps=20)
    assert (found.verdict, found.target) == ("suspicious", TARGET)
