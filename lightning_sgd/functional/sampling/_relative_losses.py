"""Compare losses with the typical loss at their point of training."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

HORIZON = 256
"""Samples over which the running means are taken. A batch's own mean fails for small batches."""
MAX_RATIO = 100.0
"""A loss enters the running means with at most this multiple of their magnitude, so that it hides no later one."""


@dataclass(slots=True)
class RunningLoss:
    """Exponential moving averages of the loss and of its magnitude, which begin as plain means.

    Example:
        >>> running = RunningLoss()
        >>> running.relative(np.array([1.0, 3.0])).tolist(), running.relative(np.array([8.0])).tolist()
        ([0.5, 1.5], [2.0])
        >>> RunningLoss().relative(np.array([-3.0, -1.0])).tolist()
        [0.5, 1.5]
    """

    mean: float = 0.0
    magnitude: float = 0.0
    num_samples: int = 0

    def relative(self, losses: NDArray[np.floating]) -> NDArray[np.float64]:
        """Add a batch of finite losses, and return 1 + (loss − mean) / mean magnitude.

        That is the loss over its running mean if no loss is negative. It rises with the loss in any case.
        """
        values = losses.astype(np.float64)
        self.num_samples += len(values)
        weight = min(len(values) / min(self.num_samples, HORIZON), 1.0)
        # The whole batch counts for its own result, which bounds that when the loss jumps.
        mean, magnitude = self._moved(values, weight)
        limit = MAX_RATIO * max(self.magnitude, float(np.median(np.abs(values))))
        self.mean, self.magnitude = self._moved(
            values.clip(-limit, limit) if limit else values, weight
        )
        return 1 + (values - mean) / (magnitude or 1.0)

    def scale(self, factor: float) -> None:
        """Multiply the earlier losses by a positive factor."""
        self.mean *= factor
        self.magnitude *= factor

    def _moved(self, values: NDArray[np.float64], weight: float) -> tuple[float, float]:
        mean = self.mean + weight * (float(values.mean()) - self.mean)
        magnitude = self.magnitude + weight * (float(np.abs(values).mean()) - self.magnitude)
        return mean, magnitude
