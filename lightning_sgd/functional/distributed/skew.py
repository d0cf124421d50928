r"""Tell from a few numbers per worker whether the workers hold different data.

Let :math:`d_i = y_i - \bar y` be the deviation of worker i's gradient, summed over some steps, from the mean of all
workers, and :math:`d_i'` that of earlier steps. On IID data both are noise, and their cosine

.. math::
    c = \sum_i \langle d_i, d_i' \rangle \Big/ \sqrt{\sum_i \|d_i\|^2 \sum_i \|d_i'\|^2}

has mean 0 and a variance of about 1/k, if the noise has k dimensions. On skewed data, c is the fraction of the squared
deviation that persists. Page's cumulative sum test (Biometrika, 1954) adds up the evidence for the latter, so that a
single cosine decides nothing, and noise of few dimensions does not pass for skew.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import elements
from lightning_sgd.functional.distributed.lr_compensation import sample_stride

MAX_TENSORS = 64
"""Most gradients that are sampled; CUDA concatenates so many in one kernel."""

SAMPLE_SIZE = 4096
"""Most coordinates that are sampled."""

WIDTH = 32
"""Numbers to which a sample is projected."""

MIN_COSINE = 0.3
"""A larger cosine is evidence of skew, and a smaller one against it."""

FALSE_ALARMS = 1e-3
"""Bounds the probability that noise passes the test at the first cosine. At the t-th, it is t times smaller."""

MAX_DIMENSIONS = 16
"""Limits the weight of one cosine, so that it takes at least two."""

NEGLIGIBLE = 1e-4
"""Below this fraction of the squared gradients, a squared deviation causes no drift."""

ROUNDING = 1e-10
"""Below this fraction, it is a rounding error."""


class _Selection:
    """Evenly spaced elements of a gradient. They are a view if it has the memory format of its parameter."""

    def __init__(self, param: Tensor, zeros: Tensor) -> None:
        local = elements(param)
        self._param = param
        self._stride = sample_stride(local.numel(), len(zeros))
        self._zeros = zeros[: math.ceil(local.numel() / self._stride)]
        self._order: list[int] | None = None
        if not local.is_contiguous():
            self._order = sorted(range(local.dim()), key=local.stride, reverse=True)

    def take(self) -> Tensor:
        gradient = self._param.grad
        if gradient is None or gradient.layout != torch.strided:
            return self._zeros
        local = elements(gradient.resolve_conj())
        if self._order is not None:
            local = local.permute(self._order)
        return local.reshape(-1)[:: self._stride]


class SampledGradients:
    """The same coordinates of the gradients in every step, about equally many of each sampled parameter.

    Attributes:
        one: The scale of a loss that has none.
    """

    def __init__(self, params: Sequence[Tensor]) -> None:
        params = [x for x in params if x.device == params[0].device]
        params = params[:: sample_stride(len(params), MAX_TENSORS)]
        zeros = elements(params[0]).new_zeros(SAMPLE_SIZE // len(params))
        self._selections = [_Selection(param, zeros) for param in params]
        self.one = zeros.new_ones(1)

    @torch.no_grad()
    def take(self, scale: Tensor) -> Tensor:
        """Return the coordinates, followed by the scale of the loss. A missing or sparse gradient counts as zero."""
        return torch.cat([*(each.take() for each in self._selections), scale])


def sketch(rows: Tensor) -> Tensor:
    """Unscale and project rows of :meth:`SampledGradients.take` on the CPU. Those that are not finite become zero.

    Example:
        >>> rows = sketch(torch.tensor([[6.0, 2.0], [torch.inf, 2.0]]))
        >>> rows.shape, rows.abs().amax(dim=1).tolist()
        (torch.Size([2, 32]), [3.0, 0.0])
    """
    samples = rows[:, :-1].double() / rows[:, -1:].double()
    sketches = samples @ _random_signs(samples.shape[1])
    return sketches.where(sketches.isfinite().all(dim=1, keepdim=True), 0)


@lru_cache(maxsize=4)
def _random_signs(length: int) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    bits = torch.randint(2, (length, WIDTH), generator=generator, device="cpu")
    return (2 * bits - 1).double()


def concentration(sketches: Tensor) -> float:
    """Return one over the number of dimensions in which some steps' gradients vary, Tr(Σ²)/Tr(Σ)².

    Example:
        >>> concentration(torch.tensor([[1.0, 0.0], [-1.0, 0.0], [0.0, 1.0], [0.0, -1.0]]))
        0.5
    """
    centered = sketches - sketches.mean(dim=0)
    gram = centered @ centered.T
    return float((gram.square().sum() / gram.trace().square()).nan_to_num(1.0))


def are_equal(deviation_sq: float, gradient_sq: float) -> bool:
    """Tell whether gradients that are not zero differ from their mean only by rounding."""
    return 0 < gradient_sq < math.inf and deviation_sq <= ROUNDING * gradient_sq


def num_copies(gradient: Tensor, rows: Tensor) -> int:
    """Count the rows that equal a gradient up to rounding; none if that is zero.

    Example:
        >>> rows = torch.tensor([[1.0, 2.0], [1.0, 2.001], [1.0, 2.0]])
        >>> num_copies(rows[0], rows)
        2
    """
    norms = torch.stack([gradient.norm(), *((row - gradient).norm() for row in rows)])
    norm, *distances = norms.tolist()
    return sum(are_equal(distance * distance, norm * norm) for distance in distances)


class SkewTest:
    """Compares each window of steps with the one before. Given the same sums, all ranks reach the same verdict.

    Args:
        position: Of this rank within its replica. It is compared with the ranks at the same position.
        size: Ranks per replica.
        num_replicas: At least 2 [n].

    Attributes:
        cosine: That of the last two windows.
        is_equal: Whether all replicas had the same gradients in the last window.
    """

    def __init__(self, position: int, size: int, num_replicas: int) -> None:
        self._position = position
        self._size = size
        self._num_replicas = num_replicas
        self.cosine = 0.0
        self.is_equal = False
        self._num_cosines = 0
        self._evidence = 0.0
        # Of the last window: this rank's deviation, and the squared norm of those of all ranks.
        self._deviation = torch.zeros(WIDTH, dtype=torch.float64, device="cpu")
        self._deviation_sq = 0.0

    @property
    def is_skewed(self) -> bool:
        """Whether the cosines so far show that the replicas hold different data."""
        return self._evidence > math.log(max(self._num_cosines, 1) / FALSE_ALARMS)

    def terms(self, sketches: Tensor) -> list[float]:
        """Return what this rank adds to the sums of a window, given the :func:`sketch` of its steps."""
        own = sketches.sum(dim=0)
        places = own.new_zeros(self._size, WIDTH)
        places[self._position] = own
        # The earlier deviations sum to zero, so the mean need not be subtracted from `own`.
        product = float(own @ self._deviation)
        return [float(own @ own), product, concentration(sketches), *places.flatten().tolist()]

    def update(self, sketches: Tensor, sums: Sequence[float]) -> None:
        """Judge a window by the sums of its :meth:`terms` over all ranks."""
        gradient_sq, product, concentrations, *totals = sums
        # In Python, whose sums do not depend on the vector instructions of a rank's processor.
        deviation_sq = gradient_sq - math.fsum(x * x for x in totals) / self._num_replicas
        self.is_equal = are_equal(deviation_sq, gradient_sq)
        if not deviation_sq > NEGLIGIBLE * gradient_sq:
            deviation_sq = 0.0
        norms = math.sqrt(deviation_sq * self._deviation_sq)
        if 0 < norms < math.inf:
            num_ranks = self._size * self._num_replicas
            self._add(product / norms, (self._num_replicas - 1) * num_ranks / concentrations)
        total = sketches.new_tensor(totals).view(self._size, WIDTH)[self._position]
        self._deviation = sketches.sum(dim=0) - total / self._num_replicas
        self._deviation_sq = deviation_sq

    def _add(self, cosine: float, num_dimensions: float) -> None:
        self.cosine = cosine
        self._num_cosines += 1
        # The log-likelihood ratio of two Gaussians with the variance 1/k, whose means lie at 0 and 2 `MIN_COSINE`.
        ratio = 2 * MIN_COSINE * min(num_dimensions, MAX_DIMENSIONS) * (cosine - MIN_COSINE)
        self._evidence = max(self._evidence + ratio, 0.0)

    def state_dict(self) -> dict[str, Any]:
        """Return what the next windows depend on."""
        return {
            "cosine": self.cosine,
            "is_equal": self.is_equal,
            "num_cosines": self._num_cosines,
            "evidence": self._evidence,
            "deviation": self._deviation,
            "deviation_sq": self._deviation_sq,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.cosine = state["cosine"]
        self.is_equal = state["is_equal"]
        self._num_cosines = state["num_cosines"]
        self._evidence = state["evidence"]
        self._deviation = state["deviation"].to("cpu", copy=True)
        self._deviation_sq = state["deviation_sq"]
