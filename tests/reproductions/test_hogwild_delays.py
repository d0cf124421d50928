"""The simulated delays on the card of Hogwild!: what it claims, in small and in what was published."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import mean

import numpy as np
import pytest
import torch
from support.logistic_regression import logistic_regression
from support.reproductions import load

ROOT = Path(__file__).parents[2]


delays = load("hogwild_delays")


@pytest.fixture(scope="module")
def published():
    rows = json.loads((ROOT / "docs/results/hogwild_delays.json").read_text())
    return {
        (row["delay"], row["share"]): [mean(errors) for errors in zip(*row["errors"], strict=True)]
        for row in rows
    }


def test_the_minimum_is_that_of_scikit_learn():
    data = delays.problem()
    rows, n = data.rows.numpy(), len(data.rows)
    labels = np.arange(n) % 2 * 2 - 1  # any signs: rows are features times labels
    fit = logistic_regression(n * delays.PENALTY)
    fit.fit(rows * labels[:, None], labels)
    weights = fit.coef_[0]
    loss = np.logaddexp(0, -rows @ weights).mean() + delays.PENALTY / 2 * weights @ weights
    assert data.smallest == pytest.approx(loss, abs=1e-9)


def test_gradients_of_samples_are_sparse_and_have_the_mean_of_the_objective():
    data = delays.problem()
    w = torch.linspace(-1, 1, delays.NUM_FEATURES, dtype=torch.float64).requires_grad_()
    loss = -torch.nn.functional.logsigmoid(data.rows @ w).mean() + delays.PENALTY / 2 * w @ w
    (expected,) = torch.autograd.grad(loss, w)
    gradients = torch.stack([data.gradient(w.detach(), i) for i in range(delays.NUM_SAMPLES)])
    torch.testing.assert_close(gradients.mean(dim=0), expected)
    assert ((gradients != 0).sum(dim=1) == delays.NUM_NONZERO).all()


def test_published_numbers_are_those_of_the_code():
    rows = json.loads((ROOT / "docs/results/hogwild_delays.json").read_text())
    (row,) = (row for row in rows if (row["delay"], row["share"]) == (10, 1.0))
    errors = delays.simulate(10, 1.0, 0, delays.EPOCHS[:1])
    assert errors[0] == pytest.approx(row["errors"][0][0], rel=1e-6)


def test_what_the_card_claims(published):
    ends = {delay: published[delay, 1.0][-1] for delay in delays.DELAYS}
    assert all(end == pytest.approx(ends[1], rel=0.2) for end in ends.values())
    early, middle, late = published[10, 1.0]
    assert late < middle < early / 1.8
    # To write parts of the gradients changes little.
    for share in delays.SHARES:
        assert published[10, share][-1] == pytest.approx(late, rel=0.2)
