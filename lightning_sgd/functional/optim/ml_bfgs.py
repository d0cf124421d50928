r"""mL-BFGS: curvature pairs from averages, their damping, and the direction as two passes over the history.

A pair (s, y) says how much the averaged gradient changed, y, while the averaged weights moved by s. The two-loop
recursion of L-BFGS visits every pair twice. Here the pairs are the rows of two matrices S and Y, oldest first, and with

.. math::
    R = \mathrm{triu}(S Y^\top), \quad D = \mathrm{diag}(S Y^\top), \quad
    \gamma = \frac{s_k^\top y_k}{y_k^\top y_k}, \quad a = R^{-1} S g

the same direction reads (Byrd, Nocedal and Schnabel, 1994)

.. math:: d = \gamma\,g + S^\top R^{-\top}\big((D + \gamma\,Y Y^\top)\,a - \gamma\,Y g\big) - \gamma\,Y^\top a .

Everything but the products with S and Y is arithmetic on k numbers. What a rank needs from others, if it has a slice of
the coordinates, are sums of these products.

Sharding therefore adds three all-reduces of at most 2k numbers per block, or five in steps that add a pair.

A pair :math:`(s, y)` with curvature :math:`\mu = s^\top y / s^\top s` is damped to lie within
:math:`[\sigma_L, \sigma_H]`, where :math:`\tau_0` is 1 − ``damping``:

.. math::

    \hat y = \tau y + (1-\tau) s, \qquad
    \tau = \begin{cases}
    \min\big((1-\sigma_L)/(1-\mu),\, \tau_0\big) & \mu \le \sigma_L \\
    \min\big((\sigma_H-1)/(\mu-1),\, \tau_0\big) & \mu \ge \sigma_H \\
    \tau_0 & \text{otherwise}
    \end{cases}
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import CHUNK, upload
from lightning_sgd.functional.precision import accumulation_dtype, widest_dtype

_COLUMNS = 2**16
"""Elements of a row that are multiplied at a time on a CPU: they stay in the cache, and their sum is exact to 1e-6."""
_MIN_QUANTA = 16
"""A typical stored element must be this many times the smallest positive number of its dtype."""


@dataclass(frozen=True, slots=True)
class Damping:
    """How the change of a gradient is mixed with the step, so that the measured curvature stays within bounds.

    Attributes:
        weight: Largest weight of the measured change [τ₀], in (0, 1].
        low: Smallest curvature after mixing [σ_L], in units of ``scale``; below 1.
        high: Largest curvature after mixing [σ_H], in units of ``scale``; above 1.
    """

    weight: float
    low: float
    high: float

    def choose_weight(self, curvature: float) -> float:
        r"""Return the weight τ of the measured change, for the pair :math:`\hat y = \tau y + (1-\tau)\,s`.

        Args:
            curvature: The measured curvature [μ = sᵀy / sᵀs].

        Example:
            >>> round(Damping(weight=0.99, low=0.01, high=1.5).choose_weight(-1.0), 3)
            0.495
        """
        if curvature <= self.low:
            return min((1 - self.low) / (1 - curvature), self.weight)
        if curvature >= self.high:
            return min((self.high - 1) / (curvature - 1), self.weight)
        return self.weight


class InverseHessian(NamedTuple):
    """The part of the inverse Hessian that does not depend on the gradient; ``history_size`` is M.

    Attributes:
        gamma: Scale of the identity [γ].
        inverse: R⁻¹, of shape (M, M), with zeros where a pair is missing.
        weights: D + γYYᵀ, of shape (M, M), likewise.
    """

    gamma: float
    inverse: Tensor
    weights: Tensor

    def to(self, device: torch.device) -> InverseHessian:
        """Copy the matrices from the host to a device, without waiting for it where that is safe."""
        inverse, weights = (upload(x, device) for x in (self.inverse, self.weights))
        return InverseHessian(self.gamma, inverse, weights)

    def coefficients(self, products: Tensor) -> Tensor:
        """Return the weights of the rows of S and Y in the direction.

        Args:
            products: S g and Y g, one after the other, of shape (2M,).
        """
        by_step, by_change = products.chunk(2)
        first = self.inverse @ by_step
        steps = self.inverse.T @ (self.weights @ first - self.gamma * by_change)
        return torch.cat([steps, -self.gamma * first])


def invert_hessian(products: Tensor) -> InverseHessian | None:
    """Compute the inverse Hessian of a history, or ``None`` if it has no pair.

    Args:
        products: Products of all rows, those of S before those of Y, with the rows of Y, of shape (2M, M), float64.
            Rows of zeros stand for missing pairs.

    Example:
        >>> pair = torch.tensor([[1.0, 0.0], [2.0, 1.0]], dtype=torch.float64)  # s and y
        >>> hessian = invert_hessian(pair @ pair[1:].T)
        >>> gradient = torch.tensor([1.0, 1.0], dtype=torch.float64)
        >>> direction = hessian.gamma * gradient + hessian.coefficients(pair @ gradient) @ pair
        >>> [round(value, 3) for value in direction.tolist()]
        [0.4, 0.2]
    """
    step_by_change, change_by_change = products.chunk(2)
    curvatures = step_by_change.diagonal()
    # A pair without positive curvature, for instance after rounding to 16 bits, would not give a descent direction.
    there = ((curvatures > 0) & (change_by_change.diagonal() > 0)).nonzero().flatten()
    if not there.numel():
        return None
    last = there[-1]
    gamma = float(curvatures[last] / change_by_change[last, last])
    triangle = step_by_change[there][:, there].triu()
    identity = torch.eye(len(there), dtype=triangle.dtype, device=triangle.device)
    places = there[:, None], there[None]
    inverse = torch.zeros_like(step_by_change)
    weights = torch.zeros_like(step_by_change)
    inverse[places] = torch.linalg.solve_triangular(triangle, identity, upper=True)
    weights[places] = triangle.diagonal().diag() + gamma * change_by_change[there][:, there]
    return InverseHessian(gamma, inverse, weights)


def multiply_rows(rows: Tensor, vectors: Tensor) -> Tensor:
    """Compute all products of two sets of long rows, in float64.

    Args:
        rows: Of shape (m, n).
        vectors: Of shape (k, n).

    Returns:
        Of shape (m, k).
    """
    # In float16 the square of 1e-4 is zero, and that of 256 is infinite.
    dtype = accumulation_dtype(vectors.dtype)
    total = torch.zeros(
        len(rows), len(vectors), dtype=widest_dtype(rows.device), device=rows.device
    )
    for part, other in column_chunks(
        rows, vectors, copies=not rows.dtype == vectors.dtype == dtype
    ):
        total += part.to(dtype) @ other.to(dtype).T
    return total


def add_rows_(vector: Tensor, rows: Tensor, coefficients: Tensor, scale: float) -> None:
    """Replace a long vector by ``scale`` times itself plus a weighted sum of rows.

    Args:
        vector: Of shape (n,).
        rows: Of shape (m, n).
        coefficients: Of shape (m,).
        scale: Factor of the vector.
    """
    weights = coefficients.to(vector.dtype)
    for columns, part in column_chunks(rows, vector, copies=rows.dtype != vector.dtype):
        torch.addmv(part, columns.to(part.dtype).T, weights, beta=scale, out=part)


def column_chunks(rows: Tensor, other: Tensor, *, copies: bool) -> Iterator[tuple[Tensor, Tensor]]:
    """Split two tensors at the same columns.

    Args:
        rows: Of shape (m, n).
        other: Of shape (n,), or (k, n) with k ≤ m.
        copies: Whether the caller copies each chunk. If not, an accelerator takes all columns at once.
    """
    on_device = CHUNK // max(len(rows), 1) if copies else rows.shape[1]
    width = _COLUMNS if rows.is_cpu else max(on_device, 1)
    return zip(rows.split(width, dim=-1), other.split(width, dim=-1), strict=True)


def is_representable(square: float, num_elements: float, dtype: torch.dtype) -> bool:
    """Return whether a vector can be stored in a dtype, and multiplied, without underflow or overflow.

    Pairs shrink to zero as a run converges, and the inverse Hessian divides by their products.

    Args:
        square: Squared norm of the vector.
        num_elements: Number of its nonzero elements.
        dtype: Storage dtype; products are computed in at least float32.

    Example:
        >>> is_representable(1e-14, 1, torch.float32), is_representable(1e-14, 1, torch.float16)
        (True, False)
    """
    stored = torch.finfo(dtype)
    product = torch.finfo(accumulation_dtype(dtype))
    smallest = max((_MIN_QUANTA * stored.tiny * stored.eps) ** 2, product.tiny / product.eps)
    return max(num_elements, 1) * smallest <= square <= min(stored.max * stored.max, product.max)


def push_row_(rows: Tensor, row: Tensor) -> None:
    """Move all rows up by one, which drops the first, and write the last.

    Args:
        rows: Of shape (m, n).
        row: Of shape (n,).
    """
    # One by one: a single copy would read rows that it has written already.
    for place in range(len(rows) - 1):
        rows[place].copy_(rows[place + 1])
    rows[-1].copy_(row)


def grown_scale(scale: float, step_square: float, change_square: float) -> float:
    """Return the curvature that counts as 1: the largest one seen lately, which falls by a tenth from pair to pair.

    Args:
        scale: The one of the last pair, 0 before the first.
        step_square: Squared norm of the step, positive.
        change_square: Squared norm of the change of the gradient.
    """
    return max(0.9 * scale, math.sqrt(change_square / step_square))
