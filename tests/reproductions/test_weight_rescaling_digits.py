"""The card of weight rescaling says what the documented runs gave, and what is within the noise."""

from __future__ import annotations

import json

import pytest
from support.reproductions import load


@pytest.fixture(scope="module")
def digits(root):
    return load("weight_rescaling_digits")


@pytest.fixture(scope="module")
def saved(root, digits):
    """Mean and standard error by method, of the documented runs."""
    found = json.loads((root / "docs/results/weight_rescaling_digits.json").read_text())
    runs = [digits.Run(**run) for run in found]
    return {method: digits.summary(runs, method) for method in digits.METHODS}


@pytest.mark.ranks
def test_rescaling_is_ahead_of_no_decay_and_level_with_tuned_decay(saved):
    for ours, without, gain in (("unit", "SGD 0.05", 1.2), ("Adam, unit", "Adam 0.003", 1.2)):
        assert saved[ours][0] - saved[without][0] == pytest.approx(gain, abs=0.1)
    tuned = max(saved[f"decay {decay}"][0] for decay in ("0.0005", "0.005", "0.02"))
    assert saved["unit"][0] == pytest.approx(tuned, abs=0.1)


@pytest.mark.ranks
def test_the_step_size_of_decay_is_too_large_for_norm_one_unless_it_is_divided(saved):
    assert saved["SGD 0.2, unit"][0] < 70
    assert saved["SGD 0.2 / 5.96², unit"][0] > saved["SGD 0.2, decay 0.005"][0]


@pytest.mark.ranks
def test_the_norm_of_the_equilibrium_is_as_good_as_the_decay_that_it_replaces(saved):
    pairs = {
        "equilibrium of 0.005": "decay 0.005",
        "equilibrium of 0.02": "decay 0.02",
        "SGD 0.2, equilibrium of 0.005": "SGD 0.2, decay 0.005",
    }
    for ours, theirs in pairs.items():
        assert saved[ours][0] == pytest.approx(saved[theirs][0], abs=0.5)


def test_the_trap_shows_in_a_few_epochs(digits):
    # The reproduction in small: six epochs of the thirty, one seed.
    names = "SGD 0.2, unit", "SGD 0.2 / 5.96², unit"
    careless, careful = (digits.train(name, 0, num_epochs=6).accuracy for name in names)
    assert careful > careless + 0.1
