"""What a new learner minimises is the paper's least-squares problem, without its division."""

from __future__ import annotations

import pytest
import torch

from lightning_sgd.functional.boosting import BinaryLogistic, SquaredError, newton_objective

GENERATOR = torch.Generator().manual_seed(0)
LABELS = torch.randint(0, 2, (50,), generator=GENERATOR)
SCORES = torch.randn(50, 1, dtype=torch.float64, generator=GENERATOR)
INPUTS = torch.randn(50, 4, dtype=torch.float64, generator=GENERATOR)


@pytest.mark.oracle
def test_the_gradient_is_half_that_of_the_form_in_the_paper():
    first, second = BinaryLogistic().gradients(SCORES, LABELS)
    steps = SCORES.sin().requires_grad_()
    (ours,) = torch.autograd.grad(newton_objective(steps, first, second, hessian_floor=0.0), steps)
    printed = (second * (steps - (-first / second)).square()).mean()
    (theirs,) = torch.autograd.grad(printed, steps)
    torch.testing.assert_close(ours, theirs / 2)


@pytest.mark.parametrize("score", [-1e4, 1e4])
def test_it_is_finite_where_the_target_is_not(score):
    scores, labels = torch.full((2, 1), score), torch.tensor([0, 1])
    first, second = BinaryLogistic().gradients(scores, labels)
    assert not (first / second).isfinite().all()
    steps = torch.ones(2, 1, requires_grad=True)
    objective = newton_objective(steps, first, second)
    objective.backward()
    assert objective.isfinite()
    assert steps.grad.isfinite().all()


def test_the_best_linear_learner_is_that_of_least_squares():
    rate, targets = 0.3, INPUTS.sum(dim=1).exp()
    first, second = SquaredError().gradients(SCORES, targets)

    def objective(weight):
        return newton_objective(rate * INPUTS @ weight, first, second)

    # A quadratic function is at its minimum after one Newton step.
    zero = torch.zeros(4, 1, dtype=torch.float64)
    curvature = torch.autograd.functional.hessian(objective, zero).reshape(4, 4)
    best = -torch.linalg.solve(curvature, torch.autograd.functional.jacobian(objective, zero))
    residual = (targets[:, None] - SCORES) / rate
    torch.testing.assert_close(best, torch.linalg.lstsq(INPUTS, residual).solution)


def test_a_weight_of_two_is_the_same_as_two_rows():
    weights = torch.ones(50, dtype=torch.float64)
    weights[:20] = 2
    counts = weights.long()
    steps, loss = SCORES.sin(), BinaryLogistic()
    weighted = newton_objective(steps, *loss.gradients(SCORES, LABELS, weights), weights, 0.2)
    scores, labels = SCORES.repeat_interleave(counts, 0), LABELS.repeat_interleave(counts)
    twice = newton_objective(
        steps.repeat_interleave(counts, 0), *loss.gradients(scores, labels), None, 0.2
    )
    torch.testing.assert_close(weighted, twice)


def test_rows_without_weight_change_nothing():
    nothing = torch.zeros(50)
    first, second = BinaryLogistic().gradients(SCORES, LABELS, nothing)
    assert newton_objective(SCORES, first, second, nothing) == 0
