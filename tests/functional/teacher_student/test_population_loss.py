"""The exact loss against numerical integration, samples, numbers by hand and central differences."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from lightning_sgd import abs_population_loss
from lightning_sgd.functional.teacher_student.population_loss import (
    abs_kernel,
    relu_population_loss,
)

LOSSES = {
    "abs": (abs_population_loss, np.abs),
    "relu": (relu_population_loss, lambda t: t * (t > 0)),
}
BOTH = pytest.mark.parametrize("activation", LOSSES)


def draws(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def squared_errors(weight, teacher, x, activate):
    """½(f − f*)² for every row of x, in NumPy."""
    weight, teacher = weight.detach().numpy(), teacher.numpy()
    student = activate(x @ weight.T) @ np.linalg.norm(weight, axis=1)
    return (student - activate(x @ teacher.T).sum(axis=1)) ** 2 / 2


@BOTH
@pytest.mark.oracle
def test_the_loss_is_the_integral_over_all_directions(activation):
    loss, activate = LOSSES[activation]
    weight, teacher = draws(5, 2), draws(3, 2, seed=1)
    angles = (np.arange(200_000) + 0.5) * 2 * np.pi / 200_000
    x = np.stack([np.cos(angles), np.sin(angles)], axis=1)
    # The integrand grows with the square of the radius, whose mean is 2 in two dimensions.
    expected = 2 * squared_errors(weight, teacher, x, activate).mean()
    assert loss(weight, teacher).item() == pytest.approx(expected, rel=1e-8)


@BOTH
def test_the_loss_is_the_mean_over_samples(activation):
    loss, activate = LOSSES[activation]
    weight, teacher = draws(6, 7), draws(3, 7, seed=1)
    x = np.random.default_rng(0).standard_normal((200_000, 7))
    errors = squared_errors(weight, teacher, x, activate)
    error = errors.std() / math.sqrt(len(errors))
    assert abs(loss(weight, teacher).item() - errors.mean()) < 4 * error
    assert 4 * error < 0.05 * errors.mean()


@pytest.mark.oracle
def test_one_step_by_hand():
    # f = 4|x₁| and f* = |x₂|: L = ½(16 + 1 − 16/π), and the gradient is 16 − 8/π along x₁.
    weight = torch.tensor([[2.0, 0.0]], dtype=torch.float64, requires_grad=True)
    loss = abs_population_loss(weight, torch.tensor([[0.0, 1.0]], dtype=torch.float64))
    loss.backward()
    assert loss.item() == pytest.approx(17 / 2 - 8 / math.pi, rel=1e-14)
    assert weight.grad.tolist() == [[pytest.approx(16 - 8 / math.pi, rel=1e-14), 0.0]]
    assert (weight - 0.05 * weight.grad)[0, 0].item() == pytest.approx(1.32732396, abs=1e-8)


@pytest.mark.parametrize(("degrees", "expected"), [(0, 1.0), (60, 0.7179955621), (90, 2 / math.pi)])
def test_the_kernel_of_two_unit_vectors(degrees, expected):
    angle = math.radians(degrees)
    a, b = torch.tensor([[1.0, 0.0]]), torch.tensor([[math.cos(angle), math.sin(angle)]])
    assert abs_kernel(a.double(), b.double()).item() == pytest.approx(expected, abs=1e-7)


@pytest.mark.parametrize(
    ("delta", "expected"),
    [(0.4, 0.24226), (0.2, 0.21917), (0.1, 0.21391), (0.05, 0.21263), (0.025, 0.21231)],
)
def test_two_students_beside_a_teacher_have_a_loss_of_third_order(delta, expected):
    # The claim behind the paper's rate: no quadratic growth, hence no strong convexity.
    norm = 1 / math.sqrt(2 * math.cos(delta))
    pair = [[math.cos(delta), math.sin(delta)], [math.cos(delta), -math.sin(delta)]]
    teacher = torch.tensor([[1.0, 0.0]], dtype=torch.float64)
    loss = abs_population_loss(norm * torch.tensor(pair, dtype=torch.float64), teacher)
    assert loss.item() / delta**3 == pytest.approx(expected, abs=6e-6)


@BOTH
def test_the_gradient_is_that_of_central_differences(activation):
    loss, _ = LOSSES[activation]
    weight, teacher = draws(6, 4).requires_grad_(), draws(3, 4, seed=1)
    assert torch.autograd.gradcheck(lambda w: loss(w, teacher), weight, atol=1e-7, rtol=1e-6)


def test_signs_and_order_of_neurons_do_not_matter():
    weight, teacher = draws(5, 4), draws(3, 4, seed=1)
    signs = torch.tensor([[1.0], [-1.0], [-1.0], [1.0], [-1.0]], dtype=torch.float64)
    other = (signs * weight)[[3, 0, 4, 1, 2]]
    expected = abs_population_loss(weight, teacher)
    torch.testing.assert_close(abs_population_loss(other, -teacher), expected, rtol=1e-13, atol=0)


rows = arrays(np.float64, (3, 4), elements=st.floats(-3, 3, allow_subnormal=False))


@settings(deadline=None, max_examples=60)
@given(rows, st.lists(st.sampled_from([-1.0, 0.0, 1.0, 1e-9]), min_size=3, max_size=3))
def test_aligned_opposite_and_dead_students_have_finite_gradients(teacher, factors):
    teacher = torch.from_numpy(teacher)
    weight = (torch.tensor(factors, dtype=torch.float64)[:, None] * teacher).requires_grad_()
    loss = abs_population_loss(weight, teacher)
    loss.backward()
    assert loss.isfinite()
    assert weight.grad.isfinite().all()
    assert (weight.grad[weight.norm(dim=1) == 0] == 0).all()


def test_at_the_solution_loss_and_gradient_vanish():
    teacher = draws(3, 4)
    weight = (teacher / teacher.norm(dim=1, keepdim=True).sqrt()).requires_grad_()
    loss = abs_population_loss(weight, teacher)
    loss.backward()
    assert abs(loss.item()) < 1e-14
    assert weight.grad.abs().max() < 1e-6


def test_with_relu_a_loss_of_zero_allows_opposite_students():
    teacher = draws(3, 4)
    teacher = teacher - teacher.mean(dim=0)
    weight = -teacher / teacher.norm(dim=1, keepdim=True).sqrt()
    assert abs(relu_population_loss(weight, teacher).item()) < 1e-14


def test_float32_weights_lose_nothing_of_small_losses():
    weight, teacher = torch.eye(3) + 1e-4 * draws(3, 3).float(), torch.eye(3)
    exact = abs_population_loss(weight.double(), teacher.double()).item()
    assert exact < 1e-6
    assert abs_population_loss(weight, teacher).item() == pytest.approx(exact, rel=1e-6)


def test_neurons_with_other_inputs_are_refused():
    with pytest.raises(ValueError, match=r"`teacher` to be a matrix .*, got \(3, 5\) for \(2, 4\)"):
        abs_population_loss(torch.ones(2, 4), torch.ones(3, 5))
