"""The numbers of the reproductions, against closed forms, simulation and the digits that the paper's analysis gives."""

from __future__ import annotations

import itertools
import json
import math
from pathlib import Path

import numpy as np
import pytest
from support.markers import in_full_matrix
from support.reproductions import load

ROOT = Path(__file__).parents[2]


mass_rates = load("mass_rates")

STEEP = mass_rates.component_decoupled(1.0, 2.0**-9)
GAUSSIAN = mass_rates.gaussian([1.0, 1.0, 2.0**-10])


@pytest.mark.parametrize(
    ("gamma", "expected", "digits"),
    [
        (0.0, 0.99934959, 1e-8),
        (0.5, 0.99870, 5e-6),
        (0.6, 1.03070, 5e-6),
        (0.9, 1.37699, 5e-6),
        (0.99, 1.50725, 5e-6),
    ],
)
def test_nesterov_at_the_step_size_of_sgd(gamma, expected, digits):
    assert mass_rates.rate(STEEP, 1 / 6, gamma=gamma) == pytest.approx(expected, abs=digits)


def test_mass_in_closed_form():
    best = STEEP.closed_form()
    assert (best.eta1, best.eta2, best.gamma) == pytest.approx(
        (1 / 6, 0.13787336, 0.98537632), abs=5e-9
    )
    assert mass_rates.mass_rate(STEEP) == pytest.approx(0.98812730, abs=5e-9)
    assert best.rate == pytest.approx(0.99263430, abs=5e-9)
    assert mass_rates.mass_rate(STEEP) < best.rate < mass_rates.sgd_rate(STEEP)


def test_three_dimensional_gaussian():
    assert (GAUSSIAN.L1, GAUSSIAN.kappa_tilde) == pytest.approx((4.00098, 5.0), abs=5e-6)
    best = GAUSSIAN.closed_form()
    assert (best.eta1, best.eta2, best.gamma) == pytest.approx(
        (0.24993898, 0.19856385, 0.98612324), abs=6e-9
    )
    assert mass_rates.sgd_rate(GAUSSIAN) == pytest.approx(0.99951205, abs=5e-9)
    assert mass_rates.mass_rate(GAUSSIAN) == pytest.approx(0.98874801, abs=5e-9)
    step = 1 / GAUSSIAN.L1
    for gamma, expected in [(0.6, 0.99883), (0.7, 1.10221), (0.9, 1.35542)]:
        rate = mass_rates.rate(GAUSSIAN, step, gamma=gamma)
        assert rate == pytest.approx(expected, abs=5e-6)


def test_second_moments_are_those_of_the_step_itself():
    # E over Gaussian x by Gauss–Hermite nodes, exact for these polynomials; both signs of each coordinate keep the
    # coordinates uncorrelated, as the recursion assumes.
    eta1, eta2, gamma, eigenvalues = 0.1, 0.05, 0.7, np.array([1.0, 0.3])
    nodes, weights = np.polynomial.hermite_e.hermegauss(6)
    w, u = np.array([0.4, -1.0]), np.array([1.0, 0.7])
    expected = np.zeros(6)
    for i, j, sign in itertools.product(range(6), range(6), (-1, 1)):
        x = np.sqrt(eigenvalues) * nodes[[i, j]]
        signs = np.array([1, sign])
        gradient = x * (x @ (signs * u))
        new_w = signs * u - eta1 * gradient
        new_u = (1 + gamma) * new_w - gamma * signs * w + eta2 * gradient
        moments = np.concatenate([new_w**2, new_w * new_u, new_u**2])
        expected += weights[i] * weights[j] / (2 * math.pi) / 2 * moments
    step = mass_rates.second_moments(mass_rates.gaussian(eigenvalues), eta1, eta2, gamma)
    before = np.concatenate([w**2, w * u, u**2])
    np.testing.assert_allclose(step @ before, expected, rtol=1e-12)


@pytest.mark.parametrize(
    ("gamma", "expected"),
    [
        (0.0, 2.000),
        (0.3, 1.449),
        (0.5, 1.110),
        (0.6, 0.937),
        (0.7, 0.755),
        (0.8, 0.554),
        (0.9, 0.318),
        (0.95, 0.175),
        (0.99, 0.0388),
    ],
)
def test_largest_stable_step_of_nesterov(gamma, expected):
    digits = 5e-5 if gamma == 0.99 else 5e-4
    assert mass_rates.largest_stable_step(gamma) == pytest.approx(expected, abs=digits)


def coordinate_radius(a, eta, gamma):
    """Nesterov SGD on one coordinate of the component-decoupled data with σ² = a; eta and gamma are grids."""
    q, zero, g, c = 6 * a**2, np.zeros_like(eta), 1 + gamma, eta * (1 + gamma)
    rows = [
        [zero, zero, 1 - 2 * eta * a + eta**2 * q],
        [zero, -gamma * (1 - eta * a), g - c * a - eta * g * a + eta * c * q],
        [gamma**2, -2 * gamma * (g - c * a), g**2 - 2 * g * c * a + c**2 * q],
    ]
    return np.abs(np.linalg.eigvals(np.moveaxis(np.array(rows), (0, 1), (-2, -1)))).max(axis=-1)


def test_best_nesterov_is_the_lowest_of_a_dense_grid():
    eta, gamma = np.meshgrid(
        np.exp(np.linspace(-5, 0, 200)) / 6, 1 - np.exp(-np.linspace(0, 6, 200))
    )
    grid = np.maximum(*(coordinate_radius(a, eta, gamma) for a in (1.0, 2.0**-9))).min()
    best = mass_rates.best_nesterov(STEEP)
    assert best <= grid
    assert best == pytest.approx(grid, abs=2e-5)
    assert best == pytest.approx(0.99769, abs=5e-6)


@pytest.mark.parametrize(
    ("exponent", "nesterov", "mass"),
    [in_full_matrix(5, 2.63, 4.2), in_full_matrix(9, 3.55, 18.3), (13, 3.88, 78.9)],
)
def test_nesterov_does_not_accelerate_and_mass_does(exponent, nesterov, mass):
    # However steep the problem, the best Nesterov SGD gains less than 4; MaSS gains like √κ.
    problem = mass_rates.component_decoupled(1.0, 2.0**-exponent)
    best = mass_rates.speedup(problem, mass_rates.best_nesterov(problem))
    assert best == pytest.approx(nesterov, abs=0.01)
    assert best < 4
    ours = mass_rates.speedup(problem, mass_rates.mass_rate(problem))
    assert ours == pytest.approx(mass, abs=0.05)


def test_steps_against_batch_size():
    problem = mass_rates.GAUSSIAN_128D
    assert (problem.L1, problem.kappa_tilde) == pytest.approx((5.4387, 130.0), abs=5e-5)
    sgd, mass = zip(*mass_rates.batch_sizes().lines.values(), strict=True)
    assert mass == pytest.approx(
        (840.8, 459.2, 264.9, 163.2, 107.6, 75.7, 56.8, 45.6, 39.1, 35.5, 33.6, 32.1), abs=0.05
    )
    assert sgd[:7] == pytest.approx(
        (5438.7, 3219.3, 2109.7, 1554.8, 1277.4, 1138.7, 1069.4), abs=0.05
    )
    assert sgd[-1] == pytest.approx(1001.1, abs=0.05)
    slopes = -np.diff(np.log(mass)) / np.diff(np.log(mass_rates.BATCH_SIZES))
    # From 1 to 2, from 16 to 32 and from 512 on: linear, diminishing, saturated.
    assert (slopes[0], slopes[4], slopes[-2]) == pytest.approx((0.87, 0.5, 0.08), abs=0.02)


@pytest.mark.parametrize("name", ["rates", "stable_steps", "speedups", "batch_sizes"])
def test_published_numbers_are_those_of_the_code(name):
    published = json.loads((ROOT / "docs/results/mass_rates.json").read_text())[name]
    computed = getattr(mass_rates, name)().lines
    assert published.keys() == computed.keys()
    for line, values in computed.items():
        assert published[line] == pytest.approx(list(values), rel=1e-5)
