"""Where teachers and students begin, against SciPy's minimisers and the known span."""

from __future__ import annotations

import math

import pytest
import torch
from scipy.optimize import minimize

from lightning_sgd import abs_population_loss, make_teacher
from lightning_sgd.functional.teacher_student.initialization import (
    best_masses,
    initial_students,
    teacher_subspace,
)


def seeded(seed=0):
    return torch.Generator().manual_seed(seed)


def test_teachers_are_unit_vectors_at_a_distance():
    teacher = make_teacher(3, 4, 0.9, seeded())
    cosines = (teacher @ teacher.T).abs()
    torch.testing.assert_close(cosines.diagonal(), torch.ones(4, dtype=torch.float64))
    assert cosines.fill_diagonal_(0).max() <= math.cos(0.9)


def test_too_many_teachers_are_refused():
    with pytest.raises(ValueError, match="`separation` to be an angle achievable for 4 vec"):
        make_teacher(2, 4, 1.0, seeded())


def test_masses_minimise_the_loss():
    teacher = make_teacher(3, 3, generator=seeded())
    units = make_teacher(3, 5, 0.1, seeded(1))

    def loss(masses):
        rows = torch.from_numpy(masses).clamp(min=0).sqrt()[:, None] * units
        return abs_population_loss(rows, teacher).item()

    ours = best_masses(units, teacher)
    assert (ours >= 0).all()
    best = minimize(loss, [0.5] * 5, bounds=[(0, None)] * 5, tol=1e-14)
    assert loss(ours.numpy()) == pytest.approx(best.fun, rel=1e-5)


def test_samples_show_the_span_of_the_teachers():
    x = torch.randn(200_000, 10, generator=seeded(), dtype=torch.float64)
    teacher = torch.zeros(2, 10, dtype=torch.float64)
    teacher[0, 0], teacher[1, 0], teacher[1, 1] = 1, 0.5, 0.8
    basis = teacher_subspace(x, (x @ teacher.T).abs().sum(dim=1), 2)
    # Of a vector in the plane of the first two axes nothing is lost by the projection.
    assert (basis[:2].norm(dim=1) > 0.99).all()


@pytest.mark.parametrize("init", ["near", "gaussian", "nnls", "subspace"])
def test_students_begin_with_about_the_mass_of_the_teachers(init):
    teacher = make_teacher(6, 3, generator=seeded())
    students = initial_students(teacher, 30, init, seeded(1))
    assert students.shape == (30, 6)
    assert students.square().sum().item() == pytest.approx(3, rel=0.2)
    angles = (students @ teacher.T).abs().max(dim=1).values / students.norm(dim=1)
    assert (bool((angles > math.cos(0.2501)).all())) == (init == "near")
