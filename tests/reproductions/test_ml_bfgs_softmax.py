"""The card of mL-BFGS says what the documented run gave, also where the control wins."""

from __future__ import annotations

import json
from statistics import median

import pytest
from support.reproductions import load

pytestmark = pytest.mark.ranks


@pytest.fixture(scope="module")
def softmax():
    """The script as a module."""
    return load("ml_bfgs_softmax")


@pytest.fixture(scope="module")
def saved(root, softmax):
    """The documented runs."""
    runs = json.loads((root / "docs/results/ml_bfgs_softmax.json").read_text())
    return [softmax.Run(**run) for run in runs]


def best(softmax, saved, method):
    return min(median(softmax.losses(saved, method, lr)) for lr in softmax.METHODS[method][1])


def test_without_averages_some_trainings_fail_and_with_them_none(softmax, saved):
    _, grid = softmax.METHODS["mL-BFGS"]
    worst = [softmax.losses(saved, "mL-BFGS without averages", lr)[-1] for lr in grid]
    assert min(worst) > 8
    assert max(softmax.losses(saved, "mL-BFGS", lr)[-1] for lr in grid) < 0.19


def test_the_loss_is_lower_than_that_of_sgd_and_adam_is_ahead(softmax, saved):
    ours = best(softmax, saved, "mL-BFGS")
    assert ours < 0.9 * best(softmax, saved, "SGD, momentum 0.9")
    # Nothing is left of that with directions as long as the gradient.
    assert best(softmax, saved, "mL-BFGS, length of the gradient") == pytest.approx(0.118, abs=1e-3)
    assert best(softmax, saved, "Adam") < 0.6 * ours


def test_a_run_is_repeated(softmax, saved):
    run = softmax.train("mL-BFGS", 1.0, 0)
    (expected,) = [r for r in saved if (r.method, r.lr, r.seed) == ("mL-BFGS", 1.0, 0)]
    assert run.loss == pytest.approx(expected.loss, rel=0.05)
