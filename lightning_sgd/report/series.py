"""The time series of a metric, and downsampling for charts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray


@dataclass(slots=True, eq=False)
class Series:
    """The values of one metric in the order in which they were logged.

    Attributes:
        values: The values. May contain NaN if training diverged.
    """

    steps: NDArray[np.int64]
    values: NDArray[np.float64]

    def __init__(self, steps: ArrayLike, values: ArrayLike) -> None:
        self.steps = np.asarray(steps, dtype=np.int64)
        self.values = np.asarray(values, dtype=np.float64)

    def __len__(self) -> int:
        return len(self.values)

    def __eq__(self, other: object) -> Any:
        if not isinstance(other, Series):
            return NotImplemented
        return np.array_equal(self.steps, other.steps) and np.array_equal(
            self.values, other.values, equal_nan=True
        )

    __hash__ = None  # type: ignore[assignment]  # arrays have no hash


def thin(series: Series, limit: int) -> Series:
    """Downsample to the first and last value plus the minimum and maximum of equally sized intervals.

    Args:
        series: The series to downsample.
        limit: Largest number of values that are kept, at least 6.

    Example:
        >>> thin(Series(range(100), [0.0] * 50 + [9.0] + [0.0] * 49), 6).values.tolist()
        [0.0, 9.0, 0.0, 0.0]
    """
    if len(series) <= limit:
        return series
    edges = np.linspace(0, len(series), limit // 2, dtype=np.int64)
    kept = {0, len(series) - 1}
    for begin, end in zip(edges[:-1].tolist(), edges[1:].tolist(), strict=True):
        part = series.values[begin:end]
        numbers = np.flatnonzero(~np.isnan(part))
        # A part without numbers keeps one value, so that the curve has a gap there.
        places = [part[numbers].argmin(), part[numbers].argmax()] if len(numbers) else []
        kept |= {begin + int(numbers[place]) for place in places} or {begin}
    order = sorted(kept)
    return Series(series.steps[order], series.values[order])
