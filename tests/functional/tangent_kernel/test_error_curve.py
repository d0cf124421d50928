"""The bounds of the error curve against the exact one, from dense eigenvalues, and against gradient descent itself."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from lightning_sgd import ErrorCurve, TangentKernelOperator
from lightning_sgd.functional.tangent_kernel.error_curve import DescentStep

TIMES = [0, 1, 2, 5, 9, 30, 200, 3000]


def random_problem(seed, size, decay):
    """A kernel whose eigenvalues span some orders of magnitude, the largest 1, and a residual."""
    generator = torch.Generator().manual_seed(seed)
    draw = torch.randn(size, size + 1, generator=generator, dtype=torch.float64)
    basis, residual = torch.linalg.qr(draw[:, :-1]).Q, draw[:, -1]
    values = 10 ** torch.linspace(0, -decay, size, dtype=torch.float64)
    return basis * values @ basis.T, residual, values, (basis.T @ residual) ** 2


@settings(max_examples=60, deadline=None)
@given(
    seed=st.integers(0, 10**6),
    size=st.integers(2, 40),
    decay=st.floats(0, 8),
    lr=st.floats(0, 2),
    num_products=st.integers(1, 12),
)
@pytest.mark.oracle
def test_the_error_lies_between_the_bounds(seed, size, decay, lr, num_products):
    kernel, residual, values, energies = random_problem(seed, size, decay)
    curve = ErrorCurve.measure(kernel, residual, num_products)
    low, high = curve.bounds(TIMES, DescentStep(lr))
    exact = torch.stack([(energies * (1 - lr * values) ** (2 * time)).sum() for time in TIMES])
    slack = 1e-9 * exact[0]
    assert (low <= exact + slack).all()
    assert (exact <= high + slack).all()
    known = torch.tensor(TIMES) < num_products
    torch.testing.assert_close(low[known], exact[known], rtol=1e-12, atol=float(1e-12 * exact[0]))


def test_the_bounds_meet_where_all_directions_are_known():
    kernel = torch.diag(torch.tensor([1.0, 1.0, 0.5, 0.5, 0.5, 0.01], dtype=torch.float64))
    curve = ErrorCurve.measure(kernel, torch.ones(6, dtype=torch.float64), num_products=5)
    low, high = curve.bounds([10, 1000], DescentStep(0.7))
    expected = [2 * 0.3 ** (2 * t) + 3 * 0.65 ** (2 * t) + 0.993 ** (2 * t) for t in (10, 1000)]
    assert low.tolist() == high.tolist() == pytest.approx(expected, rel=1e-10)
    assert len(curve.diagonal) == 3


def test_steps_that_are_too_long_diverge():
    kernel, residual, values, energies = random_problem(0, 60, 3)
    curve = ErrorCurve.measure(kernel, residual)
    low, high = curve.bounds([10], DescentStep(2.2))
    assert float(high) == float("inf")
    assert float(low) == pytest.approx(float((energies * (1 - 2.2 * values) ** 20).sum()), rel=1e-6)


def test_what_is_never_learned_stays_in_the_upper_bound():
    kernel = torch.diag(torch.tensor([1.0, 0.8, 0.3, 0.0], dtype=torch.float64))
    curve = ErrorCurve.measure(kernel, torch.ones(4, dtype=torch.float64), num_products=2)
    assert curve.learned(10**9, DescentStep(1.0))[0] <= 0.75


@pytest.mark.parametrize(("nesterov", "largest"), [(False, 39.0), (True, 14.0)])
def test_momentum_shrinks_each_direction_as_torch_does(nesterov, largest):
    lr, momentum, values = 0.1, 0.9, torch.tensor([0.01, 0.1, 1.0, 8.0, largest]).double()
    weights = nn.Parameter(torch.ones(5, dtype=torch.float64))
    optimizer = torch.optim.SGD([weights], lr, momentum=momentum, nesterov=nesterov)
    sizes = []
    for _ in range(400):
        (values * weights**2 / 2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        sizes.append(weights.detach().abs().clone())
    # The largest of some steps, because complex roots turn.
    early, late = (torch.stack(sizes[at : at + 100]).amax(dim=0) for at in (100, 300))
    step = DescentStep(lr, momentum, nesterov)
    factors = step.factors(values)
    assert ((late / early) ** (1 / 200)).tolist() == pytest.approx(factors.tolist(), rel=5e-3)
    assert factors[-1] > 1
    assert (factors <= 1).tolist() == (lr * values <= step.limit).tolist()


@pytest.mark.oracle
def test_a_linear_model_follows_its_curve():
    torch.manual_seed(0)
    model = nn.Linear(8, 3).double()
    x, y = torch.randn(20, 8).double(), torch.randn(20, 3).double()
    kernel = TangentKernelOperator(model, x)
    residual = (y - model(x)).detach().flatten()
    curve = ErrorCurve.measure(kernel, residual, num_products=30)
    optimizer, errors = torch.optim.SGD(model.parameters(), lr=0.3), []
    for _ in range(60):
        error = ((y - model(x)) ** 2).sum()
        errors.append(error.item())
        optimizer.zero_grad()
        (error / 40).backward()
        optimizer.step()
    low, high = curve.bounds(range(60), DescentStep(0.3))
    np.testing.assert_allclose(low, errors, rtol=1e-10)
    np.testing.assert_allclose(high, errors, rtol=1e-10)


def test_a_curve_survives_a_checkpoint():
    kernel, residual, *_ = random_problem(0, 20, 3)
    curve = ErrorCurve.measure(kernel, residual)
    assert ErrorCurve.from_state(curve.state_dict()) == curve


def test_nothing_is_left_of_no_residual():
    curve = ErrorCurve.measure(torch.eye(3), torch.zeros(3))
    assert [float(each) for each in curve.bounds([5], DescentStep(1.0))] == [0.0, 0.0]
