"""Metrics move to the device with their module, and give the CPU's values there."""

from __future__ import annotations

import pytest
import torch
from support.devices import KIND
from torch import nn

from lightning_sgd import LpAttack, anderson_darling, metrics, shapiro_wilk

ATTACK = LpAttack("linf", eps=0.1, steps=2, bounds=None, random_start=False)


def inputs(name, seed):
    torch.manual_seed(seed)
    x, labels, layer = torch.randn(32, 16), torch.randint(16, (32,)), nn.Linear(16, 16)
    return {
        "GradientGaussianity": (x + 1,),
        "GradientNoiseScale": (x + 1, 4),
        "RankMe": (x,),
        "RobustAccuracy": (layer, x, labels),
        "RobustLoss": (layer, x, labels),
        "TailIndex": (x,),
        "TitrationScore": (9 * x, labels),
        "WeightRank": (layer,),
    }[name]


def compute(name, device):
    metric = getattr(metrics, name)(*[ATTACK] * name.startswith("Robust")).to(device)
    for seed in range(3):
        metric.update(*(x.to(device) if hasattr(x, "to") else x for x in inputs(name, seed)))
    return metric.compute()


@pytest.mark.parametrize("name", metrics.__all__)
def test_equals_the_cpu(name, device):
    found, expected = compute(name, device), compute(name, "cpu")
    torch.testing.assert_close(
        found, expected, check_device=False, check_dtype=False, rtol=1e-3, atol=1e-5
    )


@pytest.mark.parametrize("test", [anderson_darling, shapiro_wilk])
def test_normality_tests_equal_the_cpu(test, device):
    x = torch.randn(50, 256, generator=torch.Generator().manual_seed(0))
    for found, expected in zip(test(x.to(device)), test(x), strict=True):
        assert found.is_cpu == (KIND == "mps")  # which has no float64
        torch.testing.assert_close(found.cpu(), expected, rtol=1e-10, atol=1e-12)
