"""The reproduction on the card of biased SGD: the problem, the bound in every row, the plan and the controls."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from support.logistic_regression import logistic_regression
from support.markers import in_full_matrix
from support.reproductions import load

from lightning_sgd import biased_sgd_step_bound, optimal_step
from lightning_sgd.functional.step_size.compression import round_to_grid

ROOT = Path(__file__).parents[2]


bits = load("biased_sgd_bits")


@pytest.fixture(scope="module")
def published():
    rows = json.loads((ROOT / "docs/results/biased_sgd_bits.json").read_text())
    return {(row["bits"], row["schedule"]): row for row in rows}


def test_the_problem_is_that_of_the_analysis():
    data, problem, U0 = bits.task()
    rows, optimum = data.rows, data.optimum
    assert (problem.m, problem.L, problem.m21) == pytest.approx((0.1, 0.35, 0.45))
    assert pytest.approx((0.21845, 0.50152), abs=5e-6) == (problem.G2, U0)
    labels = np.arange(len(rows)) % 2 * 2 - 1  # any signs: rows are images times labels
    fit = logistic_regression(len(rows) * 0.1)
    fit.fit(rows.numpy() * labels[:, None], labels)
    np.testing.assert_allclose(optimum, fit.coef_[0], atol=1e-5)


@pytest.mark.parametrize("number", [2, 4, 8])
def test_rows_are_rounded_as_the_compressor_does(number):
    values = torch.randn(5, 7, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    expected = torch.stack([round_to_grid(row, number) for row in values])
    torch.testing.assert_close(bits.round_rows(values, number), expected)


def test_the_scheduler_follows_the_recursion_of_the_bound():
    _, problem, U = bits.task()
    lrs = []
    for _ in range(100):
        lrs.append(min(optimal_step(problem, U, 0.0087), 0.5 / problem.m21))
        U = biased_sgd_step_bound(problem, lrs[-1], U, 0.0087).U_next
    assert lrs == pytest.approx(bits.planned_steps(0.0087, 100), rel=1e-12)


def test_every_row_keeps_its_bound(published):
    assert len(published) == len(bits.BITS) * (1 + len(bits.CONSTANT))
    for row in published.values():
        assert row["error"] <= row["bound"] * (1 + 1e-9), row
        assert (
            row["floor"] <= row["bound"] or row["schedule"] != "planned" or row["first_step"] == 0
        )


def test_the_plan_and_where_it_wins(published):
    planned = published[8, "planned"]
    assert planned["delta"] == pytest.approx(0.0086, abs=2e-4)
    assert planned["floor"] == pytest.approx(0.0032, abs=2e-4)
    assert planned["error"] == pytest.approx(0.0056, abs=3e-4)
    assert planned["bound"] == pytest.approx(0.0252, abs=1e-3)
    for schedule in ("0.5/L", "0.05/L"):
        assert published[8, schedule]["error"] > 20 * planned["error"]


@pytest.mark.parametrize("number", [4, 3, 2])
def test_where_the_theory_gives_up_a_small_constant_step_wins(published, number):
    # Worst case and practice differ; hiding it would be dishonest.
    planned, control = published[number, "planned"], published[number, "0.005/L"]
    assert planned["first_step"] == 0
    assert planned["error"] == pytest.approx(0.50152, abs=5e-6)
    assert control["error"] < 0.3 * planned["error"]


@pytest.mark.parametrize("number", [8, in_full_matrix(4)])
def test_the_scheduler_gives_the_published_headline(published, number):
    rates = bits.planned_steps(bits.measured_error(number), bits.NUM_STEPS)
    error, _ = bits.simulate(rates, number)
    assert error == pytest.approx(published[number, "planned"]["error"], rel=0.01)


def test_published_numbers_are_those_of_the_code(published):
    steps = bits.planned_steps(bits.measured_error(4), 50)
    assert not any(steps)
    problem = bits.task().problem
    assert published[6, "planned"]["delta"] == pytest.approx(bits.measured_error(6), rel=1e-6)
    first = bits.planned_steps(bits.measured_error(6), 1)[0]
    assert published[6, "planned"]["first_step"] == pytest.approx(first, rel=1e-9)
    assert first < 0.5 / problem.m21
