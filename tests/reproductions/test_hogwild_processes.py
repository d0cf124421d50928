"""The real processes on the card of Hogwild!: what it claims, in what was published."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import mean

import pytest
from support.reproductions import load

ROOT = Path(__file__).parents[2]


processes = load("hogwild_processes")


@pytest.fixture(scope="module")
def published():
    return json.loads((ROOT / "docs/results/hogwild_processes.json").read_text())


def test_several_processes_are_as_accurate_as_one(published):
    accuracies = [mean(row["accuracies"]) for row in published["processes"]]
    assert max(accuracies) - min(accuracies) < 0.02


def test_delays_in_lockstep_are_those_of_turns(published):
    (row,) = (row for row in published["processes"] if row["lockstep"])
    assert (row["delay"], row["largest"]) == (0.5, 1)


def test_few_additions_are_lost(published):
    assert all(0.95 <= share <= 1 for share in published["races"].values())


@pytest.mark.ranks
def test_hardly_any_addition_is_lost_here():
    assert 0.95 <= processes.kept(1000, 2000) <= 1
