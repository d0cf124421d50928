"""The kernels, memory traffic and memory of each part of a strategy stay within their limits."""

from functools import partial
from importlib import import_module

import pytest
from support.markers import in_full_matrix

import lightning_sgd as sgd

pytestmark = [
    pytest.mark.ranks,
    pytest.mark.needs("simulated", "cuda"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

PADDING = 0.037
"""What whole blocks add to the narrow tensors of this model; at its full width, they add nothing."""

PACKED = 132 / 1024 * (1 + PADDING)
"""An int4 message in model sizes."""

# Each addition is counted by itself.
PLAIN = {"optimizer_state": "keep", "lr_compensation": False, "drift_correction": False}
LOCAL = partial(sgd.LocalSGDStrategy, **PLAIN)
OVERLAP = partial(sgd.OverlapLocalSGDStrategy, **PLAIN)
GOSSIP = partial(sgd.GossipPGAStrategy, **PLAIN)
COMPENSATED = partial(LOCAL, period=4, lr_compensation=True)
SETTINGS = {
    "Local SGD, period 8": (partial(LOCAL, period=8), 8),
    "Local SGD, period 8, matched moments": (partial(LOCAL, period=8, optimizer_state="match"), 16),
    "Local SGD, period 8, measured skew": (partial(LOCAL, period=8, drift_correction="auto"), 24),
    "Local SGD, period 4, int4": (partial(LOCAL, period=4, compression="int4"), 4),
    "Local SGD, period 4, int2, compensated": (partial(COMPENSATED, compression="int2"), 4),
    "Local SGD, period 4, int1, compensated": (partial(COMPENSATED, compression="int1"), 4),
    "Overlap, delayed average, period 4, int4": (partial(OVERLAP, period=4, compression="int4"), 4),
    "Overlap, anchor, period 2": (partial(OVERLAP, outer_optimizer="average"), 2),
    "Gossip-PGA": (GOSSIP, 6),
    "Gossip-PGA, measured skew": (partial(GOSSIP, drift_correction="auto"), 24),
    "Gossip-PGA, compensated": (partial(GOSSIP, lr_compensation=True), 6),
    "Byzantine": (sgd.ByzantineStrategy, 1),
    "Stochastic-Sign": (sgd.StochasticSignStrategy, 1),
    "Stochastic-Sign, error feedback": (
        partial(sgd.StochasticSignStrategy, error_feedback=True),
        1,
    ),
}
"""Each strategy, and the number of steps after which its work repeats."""


@pytest.fixture
def count(root, monkeypatch):
    monkeypatch.syspath_prepend(str(root))
    benchmark = import_module("benchmarks.strategy_kernels")
    return lambda name: benchmark.count(benchmark.Setting(*SETTINGS[name]))


@pytest.mark.parametrize(
    ("name", "num_host_passes", "peak"),
    [
        ("Local SGD, period 4, int4", 0, 3.5),
        # Three and a half messages cross the bus, and half of one is copied twice on the host.
        in_full_matrix("Overlap, delayed average, period 4, int4", 5.5, 4.0),
    ],
)
def test_an_int4_round_costs_less_than_the_limits(name, num_host_passes, peak, count):
    found = count(name)
    assert 100 < found.launches <= 250
    assert 2 < found.on_device <= 10 * (1 + PADDING)  # every pass includes the padding
    assert found.on_host == pytest.approx(num_host_passes * PACKED / 4, abs=0.005)
    assert found.peak < peak + 3.5 * PADDING + 0.01  # of weights, origin and error feedback


@pytest.mark.full_matrix
def test_fewer_bits_with_compensation_cost_less_than_the_limits(count):
    names = "int4", "int2, compensated", "int1, compensated"
    int4, *others = (count(f"Local SGD, period 4, {name}") for name in names)
    for found in others:
        assert 100 < found.launches <= 300
        # Rotation, unbiased scale and slow feedback each take passes.
        assert found.on_device <= 11 * (1 + PADDING)
        assert found.peak < int4.peak + 0.01  # its matrix, beside a model of 4 MB


@pytest.mark.full_matrix
def test_matching_second_moments_takes_no_copy_of_the_model(count):
    kept, matched = count("Local SGD, period 8"), count("Local SGD, period 8, matched moments")
    assert 10 < matched.launches - kept.launches <= 50
    assert matched.on_device - kept.on_device < 0.7
    assert matched.peak < kept.peak + 0.05


@pytest.mark.full_matrix
@pytest.mark.parametrize("name", ["Local SGD, period 8", "Gossip-PGA"])
def test_measuring_skew_adds_a_tenth_of_the_launches_and_no_copy(name, count):
    plain, measured = count(name), count(f"{name}, measured skew")
    assert plain.launches < measured.launches <= 1.1 * plain.launches
    assert measured.on_device - plain.on_device < 0.01
    assert measured.peak < plain.peak + 0.01


@pytest.mark.parametrize(
    ("name", "launches", "moved", "peak"),
    [
        in_full_matrix("Gossip-PGA", 300, 9, 2.0),
        in_full_matrix("Gossip-PGA, compensated", 300, 9, 2.0),
        in_full_matrix("Overlap, anchor, period 2", 300, 9, 3.0),
        in_full_matrix("Byzantine", 600, 9, 2.0),
        # One of these passes looks for zeros.
        in_full_matrix("Stochastic-Sign", 600, 13, 1.05),
        ("Stochastic-Sign, error feedback", 1000, 21, 1.55),
    ],
)
def test_a_step_keeps_to_the_limits(name, launches, moved, peak, count):
    found = count(name)
    assert 4 < found.launches <= launches
    # Headers, samples and tables, which do not grow with the model, take up to 40 kB beside its 4 MB.
    assert 4 < found.on_device < moved + 0.01
    assert found.peak < peak + 0.01
