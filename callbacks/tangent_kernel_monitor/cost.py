"""Predict the cost of a kernel measurement, and report its progress."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_sgd.callbacks._monitoring.forward_cost import seconds_per_sample
from lightning_sgd.callbacks.tangent_kernel_monitor.samples import Problem
from lightning_sgd.functional.tangent_kernel.operator import SymmetricOperator

MAX_SECONDS = 60.0
"""Under a time budget, a measurement that would take longer uses fewer samples."""

_FEWEST_SAMPLES = 8
_FORWARDS_PER_PRODUCT = 6  # about two training steps


def product_seconds(problem: Problem, batch_size: int) -> float:
    """Estimate the time of one kernel-vector product, per sample."""
    rows = problem.rows[: min(batch_size, problem.max_batch_size)]
    return _FORWARDS_PER_PRODUCT * seconds_per_sample(problem.outputs, rows)


def affordable_samples(num_samples: int, seconds: float) -> int:
    """Return how many of the samples to measure if each takes this long."""
    if num_samples * seconds <= MAX_SECONDS:
        return num_samples
    return min(num_samples, max(_FEWEST_SAMPLES, int(MAX_SECONDS / seconds)))


@dataclass(frozen=True, slots=True)
class WithProgress:
    """An operator that advances a progress iterator before each product."""

    operator: SymmetricOperator
    ticks: Iterator[int]

    @property
    def shape(self) -> torch.Size:
        """The shape of the operator."""
        return self.operator.shape

    @property
    def device(self) -> torch.device:
        """The device of the operator."""
        return self.operator.device

    def __matmul__(self, vector: Tensor) -> Tensor:
        next(self.ticks, None)
        return self.operator @ vector
