"""The exact risk of tail averages against dense algebra and a simulation; the bounds against the exact risk."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.least_squares import fourth_moment, risks
from support.paper_formulas import tail_average_bound

from lightning_sgd import max_learning_rate
from lightning_sgd.functional.step_size.least_squares import constants_of_moments
from lightning_sgd.functional.step_size.tail_averaging import exact_risk_gaussian

SPECTRUM = 1 / torch.arange(1.0, 51.0, dtype=torch.float64)
FIVE = torch.tensor([1.0, 0.8, 0.6, 0.5, 0.4], dtype=torch.float64)


def constants_of(h):
    """Of Gaussian features with noise of variance 0.01."""
    full = np.diag(h.numpy())
    moments = full, fourth_moment(full, np.eye(len(h))), 0.01 * full
    return constants_of_moments(*map(torch.from_numpy, moments))


def exact(h, b, num_steps, tail_start, **settings):
    """At half of the largest step, from a start at 1."""
    lr = max_learning_rate(constants_of(h), b) / 2
    steps = {"lr": lr, "batch_size": b, "num_steps": num_steps, "tail_start": tail_start}
    return exact_risk_gaussian(h, 0.01 * h, torch.ones_like(h), **steps, **settings)


def test_the_covariance_is_that_of_dense_algebra():
    h, noise, start = FIVE.numpy(), FIVE.numpy() / 9, FIVE.numpy() + 1
    average, last, phi = risks(np.diag(h), np.diag(noise), np.diag(start), 0.3, 4, 50, 20)
    vectors = map(torch.from_numpy, (h, noise, start))
    found = exact_risk_gaussian(*vectors, lr=0.3, batch_size=4, num_steps=50, tail_start=20)
    assert (found.average, found.last) == pytest.approx((average, last), rel=1e-12)
    np.testing.assert_allclose(found.covariance, np.diag(phi), rtol=1e-12)


@pytest.mark.parametrize(
    ("b", "num_steps", "early", "half", "last"),
    [(8, 1250, 4.644e-4, 5.804e-5, 1.202e-3), (50, 200, 1.418e-2, 5.667e-4, 3.209e-4)],
)
def test_the_published_spectrum(b, num_steps, early, half, last):
    found = exact(SPECTRUM, b, num_steps, num_steps // 2)
    assert (found.average, found.last) == pytest.approx((half, last), rel=1e-3)
    assert exact(SPECTRUM, b, num_steps, 250 // b).average == pytest.approx(early, rel=1e-3)


def test_several_ranks_that_average_once():
    # Drawn: the mean of 3 tail averages, each of 2000 trainings.
    generator = torch.Generator().manual_seed(0)
    ranks, runs, b, num_steps, tail_start = 3, 2000, 4, 30, 12
    lr = max_learning_rate(constants_of(FIVE), b) / 2
    w = torch.ones(ranks * runs, 5, dtype=torch.float64)
    tail = torch.zeros_like(w)
    for step in range(1, num_steps + 1):
        x = torch.randn(len(w), b, 5, generator=generator, dtype=torch.float64) * FIVE.sqrt()
        noise = 0.1 * torch.randn(len(w), b, generator=generator, dtype=torch.float64)
        residual = (x @ w[..., None]).squeeze(-1) - noise
        w = w - lr * (residual[:, None] @ x).squeeze(1) / b
        tail += w * (step > tail_start) / (num_steps - tail_start)
    drawn = (tail.view(ranks, runs, 5).mean(dim=0).square() @ FIVE) / 2
    found = exact(FIVE, b, num_steps, tail_start, num_ranks=ranks).average
    assert abs(float(drawn.mean()) - found) < 4 * float(drawn.std()) / runs**0.5


def bound(b, num_steps, tail_start, num_ranks=1):
    constants = constants_of(SPECTRUM)
    return tail_average_bound(
        constants,
        lr=max_learning_rate(constants, b) / 2,
        batch_size=b,
        num_samples=b * num_steps * num_ranks,
        tail_start=tail_start,
        excess_risk=float(SPECTRUM.sum()) / 2,
        num_ranks=num_ranks,
    )


@pytest.mark.parametrize("num_ranks", [1, 4])
@pytest.mark.parametrize("b", [3, 8, 22, 50])
@pytest.mark.oracle
def test_the_bound_holds(b, num_ranks):
    num_steps = 4000 // b
    for tail_start in (250 // b, num_steps // 2):
        found = exact(SPECTRUM, b, num_steps, tail_start, num_ranks=num_ranks).average
        assert found <= bound(b, num_steps, tail_start, num_ranks).total


@pytest.mark.oracle
def test_the_bound_in_numbers():
    # 4·σ̂²/(b·N) = 4·0.5/5000, and a bias that 5000 steps have removed.
    found = bound(1, 10_000, 5000)
    assert found.variance == pytest.approx(4e-4, rel=1e-6)
    assert found.bias < 1e-6
    # κ_b = 1/(γμ): 2κ²(1 − 1/κ)^s/N²·(L(w₀) − L(w*)).
    constants = constants_of(SPECTRUM)
    kappa = 2 / max_learning_rate(constants, 8) / constants.mu
    expected = 2 * kappa**2 * (1 - 1 / kappa) ** 25 / 75**2 * float(SPECTRUM.sum()) / 2
    assert bound(8, 100, 25).bias == pytest.approx(expected)


def test_a_tail_without_a_step_is_refused():
    with pytest.raises(ValueError, match="Expected `tail_start` to be in"):
        exact(FIVE, 1, 10, 10)
