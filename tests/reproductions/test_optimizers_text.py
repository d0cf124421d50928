"""The tables of the optimizers on text follow from the runs in the file, and runs are made once."""

from __future__ import annotations

import math

import pytest
from support.reproductions import load


@pytest.fixture(scope="module")
def script():
    """The script as a module."""
    return load("optimizers_text")


@pytest.fixture(scope="module")
def saved(root, script):
    """The documented runs."""
    runs = script.read(root / "docs/results/optimizers_text.jsonl")
    return [run for run in runs if run.num_steps == script.STEPS]


def run_of(script, method, lr, losses, seed=0, update_ms=1.0):
    return script.Run(method, lr, seed, 3 * script.EVERY, "3.11", losses, 19.0, update_ms)


@pytest.mark.ranks
def test_table_by_hand(script):
    runs = [
        run_of(script, "slow", 0.1, [3.0, 2.5, 2.0]),
        run_of(script, "slow", 1.0, [3.5]),  # diverged
        run_of(script, "fast", 0.3, [2.5, 1.9, 1.5], update_ms=6.0),
        run_of(script, "fast", 0.1, [2.5, 2.4, 2.3], update_ms=6.0),
        run_of(script, "fast", 0.3, [1.8, 1.7, 1.6], seed=1, update_ms=6.0),
        run_of(script, "fast", 0.3, [2.5, 2.4, 1.7], seed=2, update_ms=6.0),
    ]
    assert runs[1].final == math.inf
    # The slow one ends at 2.0 after 120 steps of 20 ms; the fast one is there after 80, 40 and 120 steps of 25 ms.
    assert list(script.rows(runs)) == [
        ("fast", "0.3", "1.600", "1.500–1.700", "80", "6.0", "2.0"),
        ("slow", "0.1", "2.000", "2.000–2.000", "120", "1.0", "2.4"),
    ]


@pytest.mark.ranks
def test_a_start_after_an_interruption_makes_only_what_is_missing(script, tmp_path, monkeypatch):
    made = []

    def train(method, lr, seed, num_steps):
        made.append(lr)
        version = script.platform.python_version()
        return script.Run(method, lr, seed, num_steps, version, [2.0], 1.0, 1.0)

    monkeypatch.setattr(script, "train", train)
    for lrs in ([0.1, 0.3], [0.1, 0.3, 1.0]):
        log = script.Log(tmp_path / "runs.jsonl", num_steps=script.EVERY)
        for lr in lrs:
            log.run("AdamW", lr, seed=0)
    assert made == [0.1, 0.3, 1.0]
    assert [run.lr for run in log.runs] == made
    assert script.Log(tmp_path / "runs.jsonl", num_steps=2 * script.EVERY).runs == []


def test_text_is_divided_by_paragraphs(script):
    train, held_out, num_letters = script.text()
    assert 5 < len(train) / len(held_out) < 15
    assert num_letters > max(int(train.max()), int(held_out.max()))


def test_the_best_step_sizes_are_inside_of_the_grids(script, saved):
    for method, (_, grid) in script.METHODS.items():
        assert script.best(saved, method)[0].lr in grid[1:-1]
        assert len(script.best(saved, method)) == 3
