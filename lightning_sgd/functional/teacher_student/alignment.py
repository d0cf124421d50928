"""How the neurons of a layer stand to those of a reference layer: angles, and what is far from all of them."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd.functional.teacher_student.population_loss import directions, precise


class Alignment(NamedTuple):
    """Students and the teachers that are nearest to them.

    Attributes:
        angles: Angle of each student to its nearest teacher, in radians, shape (m,); NaN for students of norm 0.
        nearest: Index of that teacher, shape (m,).
        mass: Sum of the squared norms of the students, Σ‖w_j‖².
        far_mass: The same, each weighted with the square of its angle, Σ‖w_j‖²·δ_j².
        neuron_errors: Distance of each teacher to the sum of ‖w_j‖·w_j over the students that are nearest to it,
            shape (r,).
    """

    angles: Tensor
    nearest: Tensor
    mass: float
    far_mass: float
    neuron_errors: Tensor

    def max_angle(self) -> float:
        """Return the largest angle; π/2 if no student has a direction, NaN if they are not finite."""
        return float(self._known_angles().max())

    def mean_angle(self) -> float:
        """Return the mean angle; the same where there is none."""
        return float(self._known_angles().mean())

    def _known_angles(self) -> Tensor:
        known = self.angles[~self.angles.isnan()]
        if not math.isfinite(self.mass):
            return self.angles.new_tensor([math.nan])
        return known if len(known) else self.angles.new_tensor([math.pi / 2])

    def covered(self, threshold: float) -> float:
        """Return the fraction of the teachers with a student within this angle."""
        return len(self.nearest[self.angles <= threshold].unique()) / len(self.neuron_errors)


def align(students: Tensor, teachers: Tensor, up_to_sign: bool = True) -> Alignment:
    """Find the nearest teacher of each student, and the angle between both.

    Args:
        students: Shape (m, d).
        teachers: Shape (r, d).
        up_to_sign: Whether opposite directions count as equal, as they are for the absolute value.
    """
    students, teachers = precise(students.detach()), precise(teachers.detach())
    units = directions(students)
    targets = directions(teachers)
    cosine = units @ targets.T
    nearest = (cosine.abs() if up_to_sign else cosine).argmax(dim=1)
    signs = torch.ones_like(cosine[:, 0])
    if up_to_sign:
        signs = signs.copysign(cosine.gather(1, nearest[:, None])[:, 0])
    own = signs[:, None] * targets[nearest]
    # Not the arcus cosine of the cosine, which loses half of the digits of small angles.
    angles = 2 * torch.atan2((units - own).norm(dim=1), (units + own).norm(dim=1))
    norms = students.norm(dim=1)
    squares = norms.square()
    sums = torch.zeros_like(teachers)
    sums.index_add_(0, nearest, (signs * norms)[:, None] * students)
    return Alignment(
        angles.where(norms > 0, math.nan),
        nearest,
        float(squares.sum()),
        float((squares * angles.square()).sum()),
        (sums - teachers).norm(dim=1),
    )
