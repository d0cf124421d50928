"""The reproductions of tail averages and growing batches: trained risks beside exact ones, and what the cards say."""

from __future__ import annotations

import json
from statistics import fmean

import pytest


def saved(root, name):
    return json.loads((root / f"docs/results/{name}.json").read_text())


def test_the_documented_risks_agree_with_theory(root):
    rows = saved(root, "tail_averaging_least_squares")
    assert [row["steps"] for row in rows] == [10_000, 1250, 200, 238, 500]
    expected = [7.706e-5, 5.804e-5, 5.667e-4, 2.969e-6]
    assert [row["exact"] for row in rows[:4]] == pytest.approx(expected, rel=1e-3)
    for row in rows:
        assert abs(row["trained"] - row["exact"]) < 2 * row["error"]
        if row["error_last"] == row["error_last"]:  # ranks have none
            assert abs(row["trained_last"] - row["exact_last"]) < 2 * row["error_last"]


def test_what_the_card_says_of_averages(root):
    rows = {(row["lr"], row["weights"]): row for row in saved(root, "tail_averaging_digits")}
    accuracy = {key: 100 * fmean(row["accuracies"]) for key, row in rows.items()}
    mean, last, falling = "mean of the second half", "last weights", "rate falling to zero"
    for lr in (0.01, 0.03, 0.1):
        assert accuracy[lr, mean] > accuracy[lr, last]
    assert accuracy[0.002, last] > accuracy[0.002, mean]
    best = [max(accuracy[lr, name] for lr in (0.002, 0.01, 0.03, 0.1)) for name in (mean, falling)]
    assert abs(best[0] - best[1]) < 0.7


def test_what_the_card_says_of_growing_batches(root):
    rows = {(row["method"], row["lr"]): row for row in saved(root, "batch_size_doubling_digits")}
    for lr in (0.03, 0.1, 0.3):
        halved, doubled = rows["8, rate halved", lr], rows["8 to 128", lr]
        assert (halved["steps"], doubled["steps"]) == (1875, 732)
        assert fmean(doubled["losses"]) == pytest.approx(fmean(halved["losses"]), rel=0.02)
