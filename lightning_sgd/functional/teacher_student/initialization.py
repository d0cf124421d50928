"""Teachers at a distance from each other, and the students with which training begins."""

from __future__ import annotations

import math
from typing import Literal, TypeAlias

import torch
from scipy.optimize import nnls
from torch import Generator, Tensor

from lightning_sgd._inputs.validation import expect, expect_whole
from lightning_sgd.functional.teacher_student.population_loss import (
    abs_kernel,
    directions,
    teacher_output,
)

Init: TypeAlias = Literal["near", "gaussian", "nnls", "subspace"]

NEAR = 0.25
"""Largest angle of the students of ``near`` to their teachers, in radians."""
NUM_SAMPLES = 2**16
"""Samples from which ``subspace`` estimates where the teachers lie."""
MAX_TRIALS = 10_000


def make_teacher(
    dim: int, num_teachers: int, separation: float = 0.5, generator: Generator | None = None
) -> Tensor:
    """Sample unit teacher vectors with a minimum pairwise angle, up to sign.

    Args:
        dim: Input dimension [d].
        num_teachers: Number of vectors [r].
        separation: Smallest angle between the lines through two of them, in radians [Δ].
        generator: Random number generator; by default torch's global generator.

    Returns:
        Shape (r, d), float64.

    Raises:
        ValueError: If an argument is out of range, or the separation cannot be achieved for this many vectors.

    Example:
        >>> teacher = make_teacher(10, 3, generator=torch.Generator().manual_seed(0))
        >>> bool((teacher @ teacher.T).fill_diagonal_(0).abs().max() <= math.cos(0.5))
        True
    """
    expect_whole(dim, 1, "dim", "It is the input dimension.")
    expect_whole(num_teachers, 1, "num_teachers", "The default of `TeacherStudent` is 3.")
    remedy = "It is an angle in radians; the default is 0.5."
    expect(0 <= separation <= math.pi / 2, "separation", "in [0, π/2]", separation, remedy)
    chosen = torch.empty(0, dim, dtype=torch.float64)
    for _ in range(MAX_TRIALS):
        trial = directions(torch.randn(1, dim, generator=generator, dtype=torch.float64))
        if bool(((chosen @ trial.T).abs() <= math.cos(separation)).all()):
            chosen = torch.cat([chosen, trial])
        if len(chosen) == num_teachers:
            return chosen
    expect(
        False,
        "separation",
        f"an angle achievable for {num_teachers} vectors in {dim} dimensions",
        separation,
        "Lower it, or raise `dim`.",
    )
    raise AssertionError  # `expect` has raised


def initial_students(teacher: Tensor, num: int, init: Init, generator: Generator) -> Tensor:
    """Draw students of shape (num, d) for teachers of shape (r, d).

    - ``near``: within ``NEAR`` of a teacher, whose norm they share;
    - ``gaussian``: in random directions, with the total mass of the teachers;
    - ``nnls``: in random directions, with the norms that minimise the loss;
    - ``subspace``: the same, with directions from the span of the teachers as samples show it.
    """
    if init == "near":
        return _near(teacher, num, generator)
    basis = torch.eye(teacher.shape[1], dtype=teacher.dtype)
    if init == "subspace":
        x = torch.randn(NUM_SAMPLES, len(basis), generator=generator, dtype=teacher.dtype)
        basis = teacher_subspace(x, teacher_output(teacher, x, "abs"), len(teacher))
    draws = torch.randn(num, basis.shape[1], generator=generator, dtype=teacher.dtype)
    units = directions(draws @ basis.T)
    if init == "gaussian":
        norm = math.sqrt(float(teacher.norm(dim=1).sum()) / num)
        return norm * units
    return units * best_masses(units, teacher).sqrt()[:, None]


def teacher_subspace(x: Tensor, y: Tensor, num_teachers: int) -> Tensor:
    """Estimate the span of the teachers from samples; returns an orthonormal basis of shape (d, min(r, d)).

    For Gaussian x, E[y(xxᵀ − I)] = √(2/π)·Σ v_i·v_iᵀ/‖v_i‖, so that the span belongs to the largest eigenvalues.
    """
    moment = (y[:, None] * x).T @ x / len(x) - y.mean() * torch.eye(x.shape[1], dtype=x.dtype)
    basis: Tensor = torch.linalg.eigh(moment).eigenvectors[:, -num_teachers:]
    return basis


def best_masses(units: Tensor, teacher: Tensor) -> Tensor:
    """Find the z ≥ 0 that minimise E(Σ_j z_j·|⟨u_j, x⟩| − f*(x))², for unit vectors of shape (m, d)."""
    kernel = abs_kernel(units, units)
    target = abs_kernel(units, teacher).sum(dim=1)
    # Least squares with a root of the kernel; neurons in nearly the same direction make it singular.
    values, vectors = torch.linalg.eigh(kernel)
    kept = values > 1e-12 * values[-1]
    root = values[kept].sqrt()
    vectors = vectors[:, kept]
    found, _ = nnls((root * vectors).T.numpy(), ((target @ vectors) / root).numpy())
    return torch.from_numpy(found).to(units)


def _near(teacher: Tensor, num: int, generator: Generator) -> Tensor:
    owners = torch.arange(num) % len(teacher)
    units = directions(teacher)[owners]
    draws = torch.randn(units.shape, generator=generator, dtype=units.dtype)
    sideways = directions(draws - (draws * units).sum(dim=1, keepdim=True) * units)
    angles = NEAR * torch.rand(num, 1, generator=generator, dtype=units.dtype)
    counts = torch.bincount(owners, minlength=len(teacher))[owners]
    norms = (teacher.norm(dim=1)[owners] / counts).sqrt()
    students: Tensor = norms[:, None] * (angles.cos() * units + angles.sin() * sideways)
    return students
