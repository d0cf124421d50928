"""The card of the tangent kernel says what the documented runs gave, and these show what they are for."""

from __future__ import annotations

import json


def rows_of(root, name):
    return json.loads((root / f"docs/results/tangent_kernel_{name}.json").read_text())


def test_low_degrees_are_learned_first_and_wide_networks_follow_the_kernel(root):
    rows = [row for row in rows_of(root, "sphere") if row["steps"] == 100]
    begin = [row for row in rows_of(root, "sphere") if row["steps"] == 0]
    first, second, third = (
        row["found"]["4096"] / start["found"]["4096"]
        for row, start in zip(rows, begin, strict=True)
    )
    assert first < 0.05 < second < 0.5 < 0.9 < third
    for row in rows:
        narrow, wide = (abs(row["found"][width] - row["expected"]) for width in ("256", "4096"))
        assert wide < narrow
        assert row["outside"] == {"256": 0}


def test_the_monitor_measures_the_error_of_gradient_descent_by_hand(root):
    for row in (row for row in rows_of(root, "sphere") if row["steps"] == 100):
        for width, found in row["found"].items():
            assert abs(row["monitor"][width][1] - found) < 1e-6


def test_the_controls_stay_between_the_bounds_and_networks_do_better(root):
    for row in rows_of(root, "digits"):
        if row["training"] == "control: last layer alone":
            assert row["low"] * 0.999 <= row["found"] <= row["high"] * 1.001
        elif row["steps"] >= 100:
            assert row["found"] < row["low"]
