"""The card of Stochastic-Sign SGD says what the documented run gave, also where plain signs are better."""

from __future__ import annotations

import json
from statistics import median

import pytest
from support.reproductions import load

pytestmark = pytest.mark.ranks

SORTED, EVEN = "sorted", "even"


@pytest.fixture(scope="module")
def digits():
    """The script as a module."""
    return load("stochastic_sign_digits")


@pytest.fixture(scope="module")
def saved(root, digits):
    """The documented runs."""
    runs = json.loads((root / "docs/results/stochastic_sign_digits.json").read_text())
    return [digits.Run(**run) for run in runs]


@pytest.fixture(scope="module")
def accuracy(digits, saved):
    """Median accuracy over the seeds, at the best step size."""
    return lambda method, data, num=0: median(digits.best(saved, method, data, num)[1])


def test_votes_of_plain_signs_fail_where_data_differ(accuracy):
    assert accuracy("plain signs", SORTED) < 0.75
    assert accuracy("plain signs", EVEN) > 0.95


@pytest.mark.parametrize("method", ["stochastic signs", "stochastic signs, error feedback"])
def test_votes_of_stochastic_signs_do_not(accuracy, method):
    assert accuracy(method, SORTED) > 0.9
    assert accuracy(method, EVEN) > 0.95
    assert accuracy("SGD, gradients of 32 bits", SORTED) > accuracy(method, SORTED)


def test_with_equal_noise_the_votes_are_worth_nothing(accuracy):
    assert accuracy("stochastic signs, equal noise", SORTED) < 0.6


def test_plain_signs_bear_more_attackers(accuracy):
    assert accuracy("plain signs", EVEN, 8) > 0.8
    assert accuracy("stochastic signs", EVEN, 8) < 0.3
    assert accuracy("stochastic signs", SORTED, 2) < 0.3


@pytest.mark.slow
def test_a_run_is_repeated(digits, saved):
    run = digits.train("stochastic signs", SORTED, 0, 0.03, 0)
    (expected,) = [
        r
        for r in saved
        if (r.method, r.data, r.num_attackers, r.lr, r.seed)
        == ("stochastic signs", SORTED, 0, 0.03, 0)
    ]
    assert run.accuracy == pytest.approx(expected.accuracy, abs=0.03)
