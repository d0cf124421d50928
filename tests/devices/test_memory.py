"""Temporary memory on the device is bounded by a chunk, not by the model."""

from __future__ import annotations

import gc
from types import SimpleNamespace

import pytest
import torch
from support.devices import kernels
from support.devices.training import CHUNK, small_chunks

from lightning_sgd.aggregation.composition import get_aggregator
from lightning_sgd.callbacks.communication_monitor import distance

pytestmark = pytest.mark.needs("simulated", "cuda")

NUM_CHUNKS = 24


def temporary_chunks(function):
    """The peak of what a call allocates and frees again, in chunks of float32."""
    gc.collect(1)
    kernels.memory.peak = kernels.memory.allocated
    with small_chunks():
        kept = function()
    temporary = kernels.memory.peak - kernels.memory.allocated
    del kept
    return temporary / (4 * CHUNK)


def model(device, dtype=torch.float32):
    """Many small tensors, and one that is larger than a chunk."""
    sizes = [CHUNK // 2] * NUM_CHUNKS + [NUM_CHUNKS // 2 * CHUNK]
    return [torch.nn.Parameter(torch.randn(n, device=device, dtype=dtype)) for n in sizes]


def test_a_copy_of_the_model_is_noticed(device):
    params = model(device)
    assert temporary_chunks(lambda: len([x.clone() for x in params])) == NUM_CHUNKS


def test_an_optimizer_step(make, device):
    params = model(device)
    optimizer, peaks = make(params), []
    for _ in range(5):
        for param in params:
            param.grad = param.detach().clone()
        peaks.append(temporary_chunks(optimizer.step))
    assert max(peaks) <= 8


@pytest.mark.parametrize("name", ["median", "trmean", "filter", "krum", "nnm+median"])
def test_a_robust_aggregate(name, device):
    rows = torch.randn(8, NUM_CHUNKS * CHUNK // 2, device=device)
    aggregator = get_aggregator(name, num_byzantine=1)
    assert temporary_chunks(lambda: aggregator(rows)) <= 8


def test_the_distance_between_models(device, monkeypatch):
    # The other rank has three times our weights, so that the mean is as far from ours as the origin.
    monkeypatch.setattr(distance, "reduce_mean", lambda buffer, *_: buffer.mul_(2))
    monkeypatch.setattr(distance, "gather_numbers", lambda _, numbers: [numbers] * 2)
    module, found = torch.nn.ParameterList(model(device)), []
    trainer = SimpleNamespace(world_size=2)
    peak = temporary_chunks(lambda: found.append(distance.distance_between_models(trainer, module)))
    assert peak <= 8
    assert found == [pytest.approx(torch.cat(list(module)).detach().cpu().double().norm().item())]
