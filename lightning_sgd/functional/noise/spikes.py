"""Find spikes in a stream of gradient norms, and a clipping threshold that spares the other steps."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from itertools import accumulate
from statistics import median

WINDOW = 64
"""A norm is compared with up to so many earlier ones."""
WARM_UP = 16
"""Comparisons begin once there are so many."""
MIN_RATIO = 3.0
"""A spike exceeds the median of the earlier norms by this factor."""
SIGMAS = 4.0
"""Its logarithm exceeds theirs by so many robust standard deviations."""
SEVERE = 16.0
"""A spike of this many times the usual norm is severe. Smaller ones are common in healthy runs."""
SPARED = 0.95
"""Fraction of the steps without a spike that the threshold leaves unclipped."""
MIN_GROWTH = 100.0
"""A norm has grown if it is this many times the median of the run."""
MAX_KEPT = 100
BINS_PER_OCTAVE = 8


def spike_ratio(recent: list[float], norm: float, min_ratio: float = MIN_RATIO) -> float | None:
    """Return a norm over the median of the recent ones, if it is a spike of more than ``min_ratio``.

    Args:
        recent: Base-2 logarithms of the earlier norms, as :func:`with_norm` returns them.
        norm: Positive and finite.
        min_ratio: Smaller spikes are ignored.

    Example:
        >>> spike_ratio([1.0] * 16, 8.0), spike_ratio([1.0] * 16, 8.0, min_ratio=SEVERE)
        (4.0, None)
    """
    if len(recent) < WARM_UP:
        return None
    center = median(recent)
    excess = math.log2(norm) - center
    if excess <= math.log2(min_ratio):
        return None
    deviation = 1.4826 * median(abs(each - center) for each in recent)
    return 2**excess if excess > SIGMAS * deviation else None


def with_norm(recent: list[float], norm: float) -> list[float]:
    """Return the logarithms of the last ``WINDOW`` norms, up to this one."""
    return [*recent[1 - WINDOW :], math.log2(norm)]


@dataclass
class NormHistory:
    """What matters of all gradient norms of a run, in bounded memory.

    Attributes:
        recent: Base-2 logarithms of the last norms.
        histogram: Number of norms that were no spike, by logarithmic bin.
        spikes: By optimizer step, the norm over the recent median, for the 100 largest spikes.
        num_spikes: Number of all spikes.
        peaks: The norms of the spikes, by step.
        last_step: The last step with a finite norm.
        failed_at: The step since which no norm has been finite, if any.

    Example:
        >>> history = NormHistory()
        >>> for step in range(100):
        ...     history.add(step, 50.0 if step == 70 else 2.0)
        >>> list(history.spikes), history.clip_value
        ([70], 2.0)
    """

    recent: list[float] = field(default_factory=list)
    histogram: dict[int, int] = field(default_factory=dict)
    spikes: dict[int, float] = field(default_factory=dict)
    num_spikes: int = 0
    peaks: dict[int, float] = field(default_factory=dict)
    last_step: int = -1
    failed_at: int | None = None

    def add(self, step: int, norm: float) -> None:
        """Take the norm of a step. An overflow is forgotten once a finite norm follows, as under a GradScaler."""
        if not norm < math.inf and self.failed_at is None:
            self.failed_at = step
        if not 0 < norm < math.inf:
            return
        ratio = spike_ratio(self.recent, norm)
        self.recent = with_norm(self.recent, norm)
        self.last_step = step
        self.failed_at = None
        if ratio is not None:
            self.num_spikes += 1
            self.spikes[step] = ratio
            self.peaks[step] = norm
            if len(self.spikes) > MAX_KEPT:
                smallest = min(self.spikes, key=self.spikes.__getitem__)
                del self.spikes[smallest]
                self.peaks.pop(smallest, None)  # checkpoints up to 0.5.0 have none
            return
        index = math.ceil(BINS_PER_OCTAVE * math.log2(norm))
        self.histogram[index] = self.histogram.get(index, 0) + 1

    def quantile(self, fraction: float) -> float:
        """Return a quantile of the norms without a spike, rounded up by at most 9%; NaN if there are none."""
        bins = sorted(self.histogram)
        counts = list(accumulate(self.histogram[index] for index in bins))
        below = sum(count < fraction * counts[-1] for count in counts)
        return 2 ** (bins[below] / BINS_PER_OCTAVE) if bins else math.nan

    @property
    def clip_value(self) -> float | None:
        """The 95th percentile of the norms without a spike, to two digits; ``None`` if there are too few.

        It is lowered to the geometric mean of each large spike and the median before it, but not below the median of
        the run. A spike is large from twice that median on, and from a twentieth of the largest one.
        """
        if sum(self.histogram.values()) < WARM_UP:
            return None
        usual = self.quantile(0.5)
        floor = max(2 * usual, max(self.peaks.values(), default=0.0) / 20)
        limits = (x / math.sqrt(self.spikes[step]) for step, x in self.peaks.items() if x > floor)
        return float(f"{max(min([self.quantile(SPARED), *limits]), usual):.2g}")

    def with_spikes_above(self, norm: float) -> NormHistory:
        """Return a copy without the smaller spikes."""
        small = {step for step, peak in self.peaks.items() if peak <= norm}
        spikes = {step: ratio for step, ratio in self.spikes.items() if step not in small}
        peaks = {step: peak for step, peak in self.peaks.items() if step not in small}
        return replace(self, spikes=spikes, peaks=peaks, num_spikes=self.num_spikes - len(small))

    @property
    def has_grown(self) -> bool:
        """Whether the last finite norm was a spike, or far above the median of the run."""
        return self.last_step in self.spikes or any(
            2**each > MIN_GROWTH * self.quantile(0.5) for each in self.recent[-1:]
        )

    def clipping(self, threshold: float) -> tuple[float, float]:
        """Estimate, for the steps without a spike, the fraction that a threshold clips and their mean factor."""
        edge = BINS_PER_OCTAVE * math.log2(threshold)
        total = sum(self.histogram.values()) or 1
        fraction = 0.0
        factor = 0.0
        for index, count in self.histogram.items():
            fraction += count / total * min(max(index - edge, 0.0), 1.0)
            factor += count / total * 2 ** min((edge - index + 0.5) / BINS_PER_OCTAVE, 0.0)
        return fraction, factor
