"""Reduce the inputs or outputs of modules to a few numbers, which tell whether they differ between samples."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import isfinite
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd.callbacks.rank_monitor.summaries import Origin, download, is_sampled_call
from lightning_sgd.functional.spectra.features import (
    choose_units,
    range_between_samples,
    variation_between_samples,
)

MAX_RANGE = 0.1
"""Of a unit, relative to the largest feature. The sampled positions and units alone may be all padding or zero."""


class Reading(NamedTuple):
    """An input or output in one batch; of several calls, the one that varies most.

    Attributes:
        variation: The fraction of the squared norm that varies between samples at the same position. Unless
            ``knows_samples``, it is that between all rows, which is an upper bound.
        relative_range: The largest difference between samples in the extremes of a unit, over the largest feature.
        knows_samples: Whether the dimension of the samples is known.
        is_zero: Whether all features are zero.
        is_noisy: Whether random numbers were drawn in the model before this layer.
        origin: Whether the features depend on trainable weights.
        is_half: Whether the features have 16 bits, so that rounding alone can make similar ones equal.
        first_row: The features of the first sample at the first position, in the first call.
    """

    variation: float
    relative_range: float
    knows_samples: bool
    is_zero: bool
    is_noisy: bool
    origin: Origin
    is_half: bool
    first_row: Tensor

    def is_below(self, limit: float) -> bool:
        """Return whether all samples have the same features, up to a variation of ``limit``."""
        return self.variation < limit and self.relative_range < MAX_RANGE

    def pooled(self, earlier: Reading | None) -> Reading:
        """Return the reading of this batch and an earlier one together, at the same weights."""
        if earlier is None or earlier.first_row.shape != self.first_row.shape:
            return self
        rows = torch.stack([earlier.first_row, self.first_row])
        between = float(variation_between_samples(rows, 0))
        return self._replace(
            variation=max(self.variation, earlier.variation, between),
            relative_range=max(self.relative_range, earlier.relative_range),
            is_zero=self.is_zero and earlier.is_zero,
            first_row=earlier.first_row,
        )


@dataclass(slots=True)
class Calls:
    """An input or output in the calls of one batch, while its numbers are on their way to the host."""

    is_noisy: bool = False
    origin: Origin = Origin.DATA
    is_half: bool = False
    count: int = 0
    numbers: list[Tensor] = field(default_factory=list)  # variation, range, peak and the first row
    knows_samples: list[bool] = field(default_factory=list)

    def add(self, x: Tensor, origin: Origin, sample_dim: int | None) -> None:
        """Add features whose units come last."""
        self.origin = max(self.origin, origin)
        self.is_half |= x.dtype.itemsize == 2
        self.count += 1
        if is_sampled_call(self.count) and x.shape[:-1].numel() > 1:
            units = choose_units(x)
            variation = variation_between_samples(units, sample_dim)
            numbers = torch.stack([variation, *range_between_samples(x, sample_dim)])
            first_row = units[(0,) * (x.ndim - 1)]
            self.numbers.append(download(torch.cat([numbers, first_row])))
            self.knows_samples.append(sample_dim is not None)

    def combine(self, limit: float) -> Reading | None:
        """Return one reading for all calls; ``None`` if none had two rows, or one was not finite."""
        readings = []
        for numbers, knows_samples in zip(self.numbers, self.knows_samples, strict=True):
            variation, relative_range, peak = numbers[:3].tolist()
            if not (isfinite(variation) and isfinite(peak)):
                return None
            readings.append(
                Reading(
                    variation=variation,
                    relative_range=relative_range,
                    knows_samples=knows_samples,
                    is_zero=peak == 0,
                    is_noisy=self.is_noisy,
                    origin=self.origin,
                    is_half=self.is_half,
                    first_row=self.numbers[0][3:],
                )
            )
        varying = [each for each in readings if not each.is_below(limit)]
        if varying:
            return max(varying, key=lambda each: (each.knows_samples, each.variation))
        return max(readings, key=lambda each: (each.variation, not each.is_zero), default=None)


def combine_calls(calls: dict[str, Calls], limit: float) -> dict[str, Reading]:
    """Return the readings that there are, by name."""
    readings = {name: each.combine(limit) for name, each in calls.items()}
    return {name: reading for name, reading in readings.items() if reading is not None}
