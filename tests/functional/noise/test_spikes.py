"""What a history of gradient norms says, against the norms themselves."""

from __future__ import annotations

import math
import random
from dataclasses import asdict
from statistics import fmean, median

import pytest

from lightning_sgd.functional.noise.spikes import NormHistory


def history_of(norms, history=None, first=0):
    history = history or NormHistory()
    for step, norm in enumerate(norms, start=first):
        history.add(step, norm)
    return history


def noisy(levels, seed=0):
    generator = random.Random(seed)
    return [level * generator.lognormvariate(0, 0.2) for level in levels]


def falling(num=600):
    return [2 + 60 * math.exp(-step / 40) for step in range(num)]


@pytest.mark.parametrize("seed", range(20))
def test_the_threshold_cuts_the_largest_spikes_and_at_most_half_of_the_steps(seed):
    generator = random.Random(seed)
    levels = falling()[:: generator.choice([1, -1])]
    norms, steps = noisy(levels, seed), generator.sample(range(200, 400), 3)
    for step in steps:
        norms[step] = levels[step] * generator.uniform(8, 30)
    history = history_of(norms)
    assert set(steps) <= history.with_spikes_above(1.5 * history.clip_value).spikes.keys()
    assert 0.95 * median(norms) <= history.clip_value <= min(norms[step] for step in steps) / 2


def test_small_spikes_do_not_lower_the_threshold():
    norms = [2.0] * 200 + [0.125] * 300
    norms[100], norms[400] = 100.0, 0.5
    history = history_of(norms)
    assert (list(history.spikes), history.clip_value) == ([100, 400], 2.0)
    assert list(history.with_spikes_above(3.0).spikes) == [100]
    assert history.with_spikes_above(3.0).num_spikes == 1


@pytest.mark.parametrize("threshold", [0.1, 1.9, 2.5, 30.0, 1000.0])
def test_the_effect_of_a_threshold(threshold):
    fraction, factor = history_of(norms := noisy(falling())).clipping(threshold)
    # The bin of the threshold holds up to a seventh of the norms, and is interpolated.
    assert fraction == pytest.approx(fmean(norm > threshold for norm in norms), abs=0.02)
    assert factor == pytest.approx(fmean(min(threshold / norm, 1) for norm in norms), rel=0.01)


@pytest.mark.parametrize(
    ("levels", "has_grown"),
    [
        (falling(), False),
        (falling()[::-1], False),
        ([1.0] * 100 + [30.0], True),
        ([1.0] * 100 + [1.02**step for step in range(600)], True),
    ],
    ids=["falling", "rising mildly", "spike", "slow divergence"],
)
def test_the_step_of_a_failure_and_the_growth_before_it(levels, has_grown):
    history = history_of([math.inf, math.nan, *noisy(levels), math.nan, math.inf])
    assert (history.failed_at, history.has_grown) == (2 + len(levels), has_grown)


def test_a_history_without_the_norms_of_its_spikes_continues():
    norms = [50.0 if step % 4 == 3 and step > 16 else 2.0 for step in range(1000)]
    state = asdict(history_of(norms[:500]))
    old = NormHistory(
        **{key: state[key] for key in ("recent", "histogram", "spikes", "num_spikes")}
    )
    resumed, whole = history_of(norms[500:], old, 500), history_of(norms)
    assert (resumed.spikes, resumed.clip_value) == (whole.spikes, 2.0)
