"""The kernel of a wide two-layer ReLU network, for which the paper has a theory.

The network is f(x) = m^(-1/2) Σ_j a_j max(⟨w_j, x⟩, 0) for inputs of length 1 in d dimensions, with m neurons whose
heads a_j are ±1 and stay as they are. With w_j from N(0, I) and growing m, its tangent kernel becomes

    K_ik = κ(⟨x_i, x_k⟩) / n,    κ(s) = s (π − arccos s) / (2π).

For inputs that are spread evenly over the sphere, the eigenvectors are spherical harmonics (Funk and Hecke): all of one
degree have one eigenvalue, which is 0 for odd degrees from 3 on. Such parts of a target are invisible to this network.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lightning_sgd._inputs.validation import expect_whole

NUM_NODES = 200
"""For the quadrature, whose integrand is smooth in the angle."""


class Harmonics(NamedTuple):
    """The spherical harmonics of one degree.

    Attributes:
        degree: Of the polynomials.
        multiplicity: How many there are.
        eigenvalue: Of the kernel.
    """

    degree: int
    multiplicity: int
    eigenvalue: float


def relu_kernel(cosines: Tensor) -> Tensor:
    """Compute κ for inner products of inputs of length 1.

    Example:
        >>> import torch
        >>> relu_kernel(torch.tensor([1.0, 0.5, 0.0]))
        tensor([0.5000, 0.1667, 0.0000])
    """
    clipped = cosines.clamp(-1, 1)  # rounding
    return clipped * (math.pi - clipped.arccos()) / (2 * math.pi)


def sphere_spectrum(dim: int, max_degree: int) -> list[Harmonics]:
    """Compute the eigenvalues of κ for inputs that are spread evenly over the sphere.

    Args:
        dim: Dimensions of the inputs [d], at least 2.
        max_degree: Largest degree.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> [(degree, num, round(abs(value), 4)) for degree, num, value in sphere_spectrum(3, 4)]
        [(0, 1, 0.0625), (1, 3, 0.0833), (2, 5, 0.0273), (3, 7, 0.0), (4, 9, 0.0023)]
    """
    expect_whole(dim, 2, "dim", "Inputs on a sphere have two dimensions or more.")
    expect_whole(max_degree, 0, "max_degree", "Try 6.")
    nodes, weights = np.polynomial.legendre.leggauss(NUM_NODES)
    angles = (nodes + 1) * math.pi / 2
    cosines = np.cos(angles)
    density = weights * np.sin(angles) ** (dim - 2)
    density *= cosines * (math.pi - angles) / (2 * math.pi * density.sum())
    # Gegenbauer polynomials that are 1 at 1.
    before = np.ones_like(cosines)
    now = cosines
    found = []
    for degree in range(max_degree + 1):
        eigenvalue = float(density @ before)
        found.append(Harmonics(degree, _multiplicity(dim, degree), eigenvalue))
        num = degree + 1
        following = ((2 * num + dim - 2) * cosines * now - num * before) / (num + dim - 2)
        before, now = now, following
    return found


def _multiplicity(dim: int, degree: int) -> int:
    lower = math.comb(degree + dim - 3, degree - 2) if degree > 1 else 0
    return math.comb(degree + dim - 1, degree) - lower


def sandwich(
    inputs: Tensor, heads: Tensor, before: Tensor, after: Tensor, residual: Tensor, lr: float
) -> tuple[Tensor, Tensor]:
    """Bound every entry of the residual after a step of gradient descent, at any width.

    A neuron changes its output by at most what it would change by if it were active as after the step, and by at least
    what it would if it were active as before. In the limit of many neurons the bounds meet.

    Args:
        inputs: Shape (n, d).
        heads: ±1 for each neuron, shape (m,) [a].
        before: Weights before the step, shape (m, d) [W].
        after: Weights after the step.
        residual: Targets less outputs before the step, shape (n,).
        lr: Learning rate, for the loss ‖residual‖² / (2n).

    Returns:
        The lower and the upper bound, shape (n,) each.
    """
    scale = lr / (len(inputs) * len(heads))
    was_active, is_active = ((inputs @ weights.T > 0).to(inputs) for weights in (before, after))
    positive, negative = (heads > 0).to(inputs), (heads < 0).to(inputs)

    def moved(active_if_positive: Tensor, active_if_negative: Tensor) -> Tensor:
        active = active_if_positive * positive + active_if_negative * negative
        return residual - scale * (inputs @ inputs.T * (active @ was_active.T)) @ residual

    return moved(is_active, was_active), moved(was_active, is_active)
