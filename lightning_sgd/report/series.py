"""The time series of a metric, and downsampling for charts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

STEP_NAMES = ("step", "trainer/global_step", "global_step", "_step")
"""In order of preference. The last is the number of calls that Weights & Biases counts."""
EPOCH = "epoch"
MAX_STEP = 2**62


@dataclass(slots=True, eq=False)
class Series:
    """The values of one metric and the step of each.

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


def is_step(numbers: ArrayLike) -> NDArray[np.bool_]:
    """Return which numbers are integers that a series can hold."""
    is_valid: NDArray[np.bool_] = (np.abs(numbers) < MAX_STEP) & (np.floor(numbers) == numbers)
    return is_valid


def in_order_of_steps(metrics: Mapping[str, Series]) -> tuple[dict[str, Series], list[str]]:
    """Sort each series by its steps, with a note if that changes any. Values of one step keep their order."""
    ordered = dict(metrics)
    unordered = [name for name, series in metrics.items() if (np.diff(series.steps) < 0).any()]
    for name in unordered:
        order = np.argsort(metrics[name].steps, kind="stable")
        ordered[name] = Series(metrics[name].steps[order], metrics[name].values[order])
    if not unordered:
        return ordered, []
    note = f"the steps of `{unordered[0]}` do not rise throughout the log, so its values are sorted by step"
    if (np.diff(ordered[unordered[0]].steps) == 0).any():
        note += ". Some steps occur twice, as after a restart, or if the log has several runs"
    return ordered, [note]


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
