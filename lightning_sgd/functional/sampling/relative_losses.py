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
MIN_FRACTION = 1e-4
"""Of the running magnitude, below which the lowest one does not divide; a stretch of losses may be 0."""


@dataclass(slots=True)
class RunningLoss:
    """Exponential moving averages of the loss and of its magnitude, which begin as plain means.

    In shuffled data, they tell how far the model is. In data that keep their order, they also rise where a stretch of
    samples is hard, so such batches are compared with the averages at their lowest point so far.

    Attributes:
        lowest: The mean and the magnitude at that point; ``None`` until they span ``HORIZON`` samples.
        last_index: Of the latest sample.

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
    lowest: tuple[float, float] | None = None
    last_index: int | None = None

    def relative(
        self, losses: NDArray[np.floating], indices: NDArray[np.int64] | None = None
    ) -> NDArray[np.float64]:
        """Add a batch of finite losses, and return 1 + (loss − mean) / mean magnitude.

        That is the loss over its running mean if no loss is negative. It rises with the loss in any case.

        Args:
            losses: One for each sample.
            indices: Of the samples in the data set.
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
        if self.num_samples >= HORIZON:
            self.lowest = min((mean, magnitude), self.lowest or (mean, magnitude))
        if indices is not None and self._are_neighbors(indices) and self.lowest is not None:
            mean = self.lowest[0]
            magnitude = max(self.lowest[1], MIN_FRACTION * magnitude)
        return 1 + (values - mean) / (magnitude or 1.0)

    def scale(self, factor: float) -> None:
        """Multiply the earlier losses by a positive factor."""
        self.mean *= factor
        self.magnitude *= factor
        if self.lowest is not None:
            self.lowest = factor * self.lowest[0], factor * self.lowest[1]

    def _are_neighbors(self, indices: NDArray[np.int64]) -> bool:
        """Note a batch, and return whether it fills most of a range; a single sample must follow the last one."""
        before = self.last_index
        self.last_index = int(indices[-1])
        if len(indices) == 1:
            return before == self.last_index - 1
        return bool(np.ptp(indices) < 2 * (len(indices) - 1))

    def _moved(self, values: NDArray[np.float64], weight: float) -> tuple[float, float]:
        mean = self.mean + weight * (float(values.mean()) - self.mean)
        magnitude = self.magnitude + weight * (float(np.abs(values).mean()) - self.magnitude)
        return mean, magnitude
