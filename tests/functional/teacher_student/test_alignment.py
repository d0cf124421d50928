"""Angles and masses of neurons whose directions are known."""

from __future__ import annotations

import math

import pytest
import torch

from lightning_sgd.functional.teacher_student.alignment import align

TEACHERS = torch.tensor([[1.0, 0.0], [0.0, 2.0]], dtype=torch.float64)


def at(*polar):
    """Rows of these lengths and angles."""
    rows = [[length * math.cos(angle), length * math.sin(angle)] for length, angle in polar]
    return torch.tensor(rows, dtype=torch.float64)


@pytest.mark.oracle
def test_angles_and_masses_by_hand():
    found = align(at((1.0, 0.1), (2.0, math.pi - 0.3), (0.0, 0.0)), TEACHERS)
    assert found.angles[:2].tolist() == pytest.approx([0.1, 0.3], rel=1e-12)
    assert found.angles[2].isnan()
    assert found.nearest[:2].tolist() == [0, 0]
    assert found.mass == pytest.approx(5)
    assert found.far_mass == pytest.approx(1 * 0.1**2 + 4 * 0.3**2)
    assert found.max_angle() == pytest.approx(0.3)
    assert found.mean_angle() == pytest.approx(0.2)
    assert [found.covered(0.05), found.covered(0.15)] == [0.0, 0.5]
    # The second student is turned around, which makes its angle −0.3; the second teacher has no student.
    x = math.cos(0.1) + 4 * math.cos(0.3) - 1
    y = math.sin(0.1) - 4 * math.sin(0.3)
    assert found.neuron_errors.tolist() == pytest.approx([math.hypot(x, y), 2.0])


def test_for_relu_opposite_directions_are_far():
    found = align(at((1.0, math.pi)), TEACHERS[:1], up_to_sign=False)
    assert found.angles.item() == pytest.approx(math.pi)
    assert align(at((1.0, math.pi)), TEACHERS[:1]).angles.item() == pytest.approx(0, abs=1e-12)


def test_small_angles_keep_their_digits():
    assert align(at((1.0, 1e-10)), TEACHERS).angles.item() == pytest.approx(1e-10, rel=1e-5)


def test_without_a_direction_nothing_is_near():
    found = align(torch.zeros(2, 2), TEACHERS)
    assert found.max_angle() == found.mean_angle() == math.pi / 2
    assert found.covered(0.1) == 0
    assert math.isnan(align(torch.full((2, 2), math.inf), TEACHERS).max_angle())
