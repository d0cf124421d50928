"""The card of mL-BFGS says what the documented runs on digits gave, also where the controls win."""

from __future__ import annotations

import json
import math
from statistics import median

import pytest
from support.reproductions import load


@pytest.fixture(scope="module")
def digits():
    """The script as a module."""
    return load("ml_bfgs_digits")


@pytest.fixture(scope="module")
def saved(root, digits):
    """The documented runs."""
    runs = json.loads((root / "docs/results/ml_bfgs_digits.json").read_text())
    return [digits.Run(**run) for run in runs]


def losses(digits, saved, method, lr):
    return [run.loss for run in digits.at(saved, method, lr)]


@pytest.mark.ranks
def test_averages_keep_all_seeds_from_failing(digits, saved):
    for lr in (0.03, 0.1):
        assert losses(digits, saved, "mL-BFGS", lr)[-1] < 0.07
        assert not losses(digits, saved, "mL-BFGS without averages", lr)[-1] < 1e6


@pytest.mark.ranks
def test_the_gain_over_sgd_is_one_of_length(digits, saved):
    at_equal_lr = [
        median(losses(digits, saved, method, 0.1))
        for method in ("mL-BFGS", "mL-BFGS, length of the gradient", "SGD, momentum 0.9")
    ]
    assert at_equal_lr == pytest.approx([0.017, 0.061, 0.070], abs=2e-3)


@pytest.mark.ranks
def test_a_run_is_repeated(digits, saved):
    (expected,) = [r for r in saved if (r.method, r.lr, r.seed) == ("SGD, momentum 0.9", 0.03, 0)]
    assert digits.train("SGD, momentum 0.9", 0.03, 0).loss == pytest.approx(expected.loss, rel=0.05)


def test_a_loss_that_is_not_a_number_is_infinite(digits):
    assert math.isinf(digits.train("SGD, momentum 0.9", 1e6, 0).loss)
