"""The reproductions of tail averages and growing batches: trained risks beside exact ones."""

from __future__ import annotations

import json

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
