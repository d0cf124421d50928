"""Averages of iterates against sums in NumPy and torch's averaged models."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from lightning_sgd.functional.optim import averaging
from lightning_sgd.functional.optim.averaging import IterateAverage, RunningMean, combine


def iterates(num, dtype=torch.float64):
    """A path that drifts and shakes, as weights do."""
    generator = torch.Generator().manual_seed(0)
    steps = torch.randn(num, 3, generator=generator, dtype=torch.float64) / 10 + 0.01
    return (1 + steps.cumsum(0)).to(dtype)


def average(path, *args):
    found = IterateAverage([path[0]], *args)
    for point in path:
        found.update([point])
    return found


@pytest.mark.parametrize("num", [1, 2, 1000])
def test_the_tail_is_the_mean(num):
    path = iterates(num)
    exact = [math.fsum(column) / num for column in path.T.tolist()]
    np.testing.assert_allclose(average(path).values()[0], exact, rtol=1e-14)


@pytest.mark.parametrize("num", [*range(1, 18), 63, 64, 65])
def test_the_window_that_needs_no_end(num):
    path = iterates(num)
    first = 2 ** (int(math.log2(num)) - 1) if num > 1 else 0
    assert num / 2 <= num - first <= max(1, 3 * num / 4)
    found = average(path, "anytime").values()[0]
    np.testing.assert_allclose(found, path[first:].mean(dim=0), rtol=1e-14)


def test_the_exponential_average_is_that_of_torch():
    path, weight = iterates(50), torch.nn.Linear(3, 1, bias=False, dtype=torch.float64)
    theirs = AveragedModel(weight, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    for point in path:
        weight.weight.data.copy_(point)
        theirs.update_parameters(weight)
    found = average(path, "ema", 0.9).values()[0]
    torch.testing.assert_close(found, theirs.module.weight.data[0], rtol=1e-14, atol=0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_small_types_are_averaged_in_float32(dtype):
    path = iterates(2000, dtype)
    found = average(path).values()[0]
    assert found.dtype == torch.float32
    torch.testing.assert_close(found, path.double().mean(dim=0).float(), rtol=1e-5, atol=0)


@pytest.mark.parametrize("kind", ["tail", "anytime", "ema"])
def test_a_parameter_that_joins_later_was_there_all_along(kind):
    path, late = iterates(21), torch.tensor([5.0], dtype=torch.float64)
    found, expected = (IterateAverage([path[0]], kind, 0.9) for _ in range(2))
    expected.extend([late])
    for point in path[:10]:
        found.update([point])
        expected.update([point, late])
    found.extend([late])
    for point in path[10:]:
        late = late + 1
        for each in found, expected:
            each.update([point, late])
    for a, b in zip(found.values(), expected.values(), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-14, atol=0)


@pytest.mark.parametrize("kind", ["tail", "anytime"])
def test_blocks_make_no_difference(monkeypatch, kind):
    path = iterates(100)
    expected = [average(path[:num], kind).values()[0] for num in range(1, 101)]
    monkeypatch.setattr(averaging, "BLOCK", 4)
    found = IterateAverage([path[0]], kind)
    for num, point in enumerate(path):
        found.update([point])
        torch.testing.assert_close(found.values()[0], expected[num], rtol=1e-13, atol=0)
        if num % 11 == 0:  # as a checkpoint does
            found.parts[-1].state_dict()


def test_a_long_training_in_float32_is_followed_to_its_end():
    # One by one, the last hundred thousand models of a million would leave no trace.
    num, mean, exact = 400_000, RunningMean([torch.ones(8)]), torch.zeros(8, dtype=torch.float64)
    generator = torch.Generator().manual_seed(0)
    for begin in range(0, num, 10_000):
        drift = torch.linspace(begin, begin + 10_000, 10_000)[:, None] / num
        block = 1 + 0.02 * drift + 0.01 * torch.randn(10_000, 8, generator=generator)
        exact += block.double().sum(0)
        for model in block:
            mean.update([model])
    assert float((mean.values[0] - exact / num).abs().max()) < 3e-5


def test_values_are_not_touched_by_combining():
    a, b = torch.ones(1), torch.zeros(1)
    assert combine([(1, [a]), (1, [b])])[0] == 0.5
    assert (a, b) == (1, 0)
