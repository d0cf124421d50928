"""Perturbation sets: the inputs near given ones, in the largest change or in Euclidean length, and within bounds.

Both sets are products over the samples: every method treats each sample for itself, whatever its shape.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

Norm: TypeAlias = Literal["linf", "l2"]


class PerturbationSet(ABC):
    """The inputs that an adversary may choose from.

    Args:
        inputs: Of shape (n, ...); the centres of the balls.
        eps: Radius of the balls [ε].
        bounds: Smallest and largest valid value, which broadcast to the inputs; ``None`` for no limits.
        unit: Change of an input per unit of ``eps``, which broadcasts to the inputs: 1/σ if they were divided by σ.
    """

    def __init__(
        self,
        inputs: Tensor,
        eps: float,
        bounds: tuple[Tensor, Tensor] | None = None,
        unit: Tensor | float = 1.0,
    ) -> None:
        self.inputs = inputs
        self.eps = eps
        self.unit = unit
        # The inputs themselves are always allowed: normalised ones may miss their bounds by a rounding error.
        self.lower = None if bounds is None else torch.minimum(inputs, bounds[0])
        self.upper = None if bounds is None else torch.maximum(inputs, bounds[1])

    @abstractmethod
    def random_points(self, generator: torch.Generator) -> Tensor:
        """Draw a point for each sample, uniformly from its ball, and clamp it to the bounds."""

    @abstractmethod
    def step(self, points: Tensor, gradients: Tensor, size: float) -> Tensor:
        """Make the steepest step of a length, in units of ``eps``, and return to the set.

        A gradient that is not a number gives no direction; those of the other samples do.
        """


class LinfSet(PerturbationSet):
    """Every value changes by at most ε."""

    def __init__(
        self,
        inputs: Tensor,
        eps: float,
        bounds: tuple[Tensor, Tensor] | None = None,
        unit: Tensor | float = 1.0,
    ) -> None:
        super().__init__(inputs, eps, bounds, unit)
        # Ball and box together are a box, so that one clamp is the exact projection.
        lower, upper = inputs - eps * unit, inputs + eps * unit
        self.lower = lower if self.lower is None else torch.maximum(lower, self.lower)
        self.upper = upper if self.upper is None else torch.minimum(upper, self.upper)

    def random_points(self, generator: torch.Generator) -> Tensor:
        """Draw every value uniformly."""
        noise = 2 * torch.rand(self.inputs.shape, generator=generator, **_kind(self.inputs)) - 1
        return torch.clamp(self.inputs + noise * (self.eps * self.unit), self.lower, self.upper)

    def step(self, points: Tensor, gradients: Tensor, size: float) -> Tensor:
        """Move every value by ``size`` in the direction of its gradient's sign."""
        # For torch the sign of NaN is 0.
        return torch.clamp(points + gradients.sign() * (size * self.unit), self.lower, self.upper)


class L2Set(PerturbationSet):
    """The Euclidean length of the change is at most ε."""

    def random_points(self, generator: torch.Generator) -> Tensor:
        """Draw uniformly from the ball: a normal direction, and a length whose D-th power is uniform."""
        inputs = self.inputs
        kind = _kind(self.inputs)
        direction = torch.randn(inputs.shape, generator=generator, **kind)
        num_values = max(1, math.prod(inputs.shape[1:]))
        share = torch.rand(_column(inputs), generator=generator, **kind)
        length = self.eps * share.pow(1 / num_values)
        return self._clamped(direction * (length / _lengths(direction)))

    def step(self, points: Tensor, gradients: Tensor, size: float) -> Tensor:
        """Move by ``size`` along the gradient, shorten the change to ε where it is longer, then clamp."""
        gradients = gradients.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0) * self.unit
        # First by the largest value: squares of the gradients of a sure prediction are below the smallest float32.
        gradients = gradients / _positive(gradients.abs().flatten(1).amax(1).view(_column(points)))
        change = (points - self.inputs) / self.unit + gradients * (size / _lengths(gradients))
        return self._clamped(change * (self.eps / _lengths(change)).clamp(max=1.0))

    def _clamped(self, change: Tensor) -> Tensor:
        # After the projection: clamping only shortens a change from a valid input, so that both conditions hold.
        points = self.inputs + change * self.unit
        return points if self.lower is None else torch.clamp(points, self.lower, self.upper)


SETS: dict[Norm, type[PerturbationSet]] = {"linf": LinfSet, "l2": L2Set}


def _kind(inputs: Tensor) -> dict[str, Any]:
    return {"device": inputs.device, "dtype": inputs.dtype}


def _lengths(values: Tensor) -> Tensor:
    """Compute the Euclidean length of each sample, positive, in a shape that broadcasts to ``values``."""
    return _positive(torch.linalg.vector_norm(values.flatten(1), dim=1).view(_column(values)))


def _positive(numbers: Tensor) -> Tensor:
    return numbers.clamp(min=torch.finfo(numbers.dtype).tiny)


def _column(values: Tensor) -> tuple[int, ...]:
    """Return the shape of one number for each sample, broadcasting to ``values``."""
    return (len(values), *(1 for _ in values.shape[1:]))
