"""The orthogonal part of a weight obeys its rules in the documented runs, and Adam breaks them."""

from __future__ import annotations

import json

import pytest
from support.reproductions import load


@pytest.fixture(scope="module")
def digits():
    """The script as a module."""
    return load("input_span_digits")


@pytest.fixture(scope="module")
def saved(root, digits):
    """The documented runs."""
    runs = json.loads((root / "docs/results/input_span_digits.json").read_text())
    return [digits.Run(**run) for run in runs]


@pytest.mark.ranks
def test_every_rule_holds_but_for_adam(digits, saved):
    assert {run.method for run in saved} == set(digits.METHODS)
    for run in saved:
        assert (max(run.deviations) < 1e-6) == (run.method != "Adam")


def test_weight_decay_in_closed_form(digits):
    run = digits.train("SGD, weight decay", 0)
    assert run.norms[-1] / run.norms[0] == pytest.approx(0.90481, abs=1e-5)
