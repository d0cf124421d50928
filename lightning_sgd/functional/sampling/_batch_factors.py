"""Find out how a factor of a loss, and the padding of a term, depend on the batch.

A Python number does not show where it comes from. So its first value suggests a hypothesis, such as "half the inverse
batch size", and every later batch tests it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

CONSTANT, SCHEDULE, UNTRACEABLE = "constant", "schedule", "untraceable"
SAMPLES, TARGETS, ELEMENTS, LENGTH = "samples", "targets", "elements", "length"
_POWERS = {"/": -1, "*": 1}


class Count(NamedTuple):
    """A quantity of a batch, and its value for each sample alone."""

    total: float
    alone: Tensor


Counts: TypeAlias = Mapping[str, Callable[[], "Count | None"]]
"""In order of plausibility, and computed on demand, which may wait for a device."""


@dataclass
class Factor:
    """The history of one factor of a loss.

    Attributes:
        hypothesis: One of the three constants above, or ``/`` or ``*`` and the count that the factor contains.
        ratios: For each hypothesis, what the first batch left of the factor besides its count.
        shared: The factor of a sample alone in that batch, for the hypotheses that gave all samples the same one.
        is_confirmed: Whether the hypothesis has predicted a change.
        last: The latest value, its change, and the batch size.
        changes: How often a schedule has changed, turned around, and changed by the ratio of two batch sizes.
    """

    hypothesis: str
    ratios: dict[str, float]
    shared: dict[str, float]
    is_confirmed: bool = False
    last: list[float] = field(default_factory=list)
    changes: list[int] = field(default_factory=lambda: [0, 0, 0])

    @classmethod
    def first(cls, value: float, counts: Counts, hypothesis: str) -> Factor:
        """Start from one batch."""
        ratios, shared = {CONSTANT: value}, {CONSTANT: value}
        for name, count in ((name, found) for name, x in counts.items() if (found := x())):
            own = _at_least_one(count.alone).unique().tolist()
            for sign, power in _POWERS.items():
                ratios[sign + name] = ratio = value / (count.total or 1) ** power
                shared |= {sign + name: ratio * own[0] ** power} if len(own) == 1 else {}
        return cls(hypothesis, ratios, shared)

    def holds(self, value: float, counts: Counts, hypothesis: str | None = None) -> bool:
        """Return whether a hypothesis, by default the current one, gives the value of a batch."""
        hypothesis = hypothesis or self.hypothesis
        if hypothesis not in self.ratios:
            return True
        ratio = value / self.ratios[hypothesis]
        if hypothesis == CONSTANT:
            return math.isclose(ratio, 1, rel_tol=1e-6)
        count = counts[hypothesis[1:]]() if hypothesis[1:] in counts else None
        if count is not None and count.total == 0:  # the step has put a lower bound in its place
            return hypothesis == self.hypothesis
        return count is not None and _equal(ratio ** _POWERS[hypothesis[0]], count.total)

    def observe(
        self, value: float, counts: Counts, guess: Callable[[], str], divides: bool
    ) -> float:
        """Test the hypothesis on a batch, and replace it if it fails.

        Args:
            value: Of the factor, neither 0 nor infinite.
            counts: Of the batch.
            guess: Returns the hypothesis that this batch suggests by itself.
            divides: Whether it is the inverse of a number that divides a sum, which is no place for a schedule.

        Returns:
            The right factor of the earlier samples over the one that they got; NaN if that differs between them.
        """
        before = self.hypothesis
        if self.holds(value, counts):
            self.is_confirmed |= not self.holds(value, counts, CONSTANT)
            if before == SCHEDULE and self._follows_batch(value, counts):
                self.hypothesis = UNTRACEABLE
            return 1.0 if self.hypothesis == before else math.nan
        for other in (each for each in self.ratios if self.holds(value, counts, each)):
            correction = self.shared.get(other, math.nan) / self.shared.get(before, math.nan)
            correction = 1.0 if math.isclose(correction, 1, rel_tol=1e-5) else correction
            if correction == 1 or not (self.is_confirmed or self._is_chance(value, other)):
                self.hypothesis = other
                return correction
        if self.is_confirmed or divides:
            # The loss has changed its form, or the first batch had nothing to count.
            fresh = Factor.first(value, counts, guess())
            if fresh.hypothesis != CONSTANT and _equal(abs(fresh.ratios[fresh.hypothesis]), 1):
                self.hypothesis, self.ratios, self.shared = fresh.hypothesis, fresh.ratios, {}
            elif not self.is_confirmed:
                self.hypothesis = UNTRACEABLE
            return 1.0 if self.is_confirmed else math.nan
        self.hypothesis = SCHEDULE
        return 1.0 if before == CONSTANT else math.nan

    def alone(self, value: float, counts: Counts, per_element: bool = False) -> Tensor | float:
        """Return the factor of each sample alone; with ``per_element``, as if it had one element."""
        sign, name = self.hypothesis[0], self.hypothesis[1:]
        count = counts[name]() if sign in _POWERS else None
        if count is None or count.total == 0:
            return value
        own = 1.0 if per_element else _at_least_one(count.alone)
        return value * (own / count.total) ** _POWERS[sign]

    def _is_chance(self, value: float, hypothesis: str) -> bool:
        """Return whether a hypothesis fits only as a ramp of 1, 2, 3, … would: by a count that the step never used."""
        return hypothesis[0] == "*" and hypothesis[1:] != SAMPLES and self.ratios[hypothesis] != 1

    def _follows_batch(self, value: float, counts: Counts) -> bool:
        """Return whether a factor goes up and down as no schedule does."""
        samples = counts[SAMPLES]()
        assert samples is not None
        before, direction, size = self.last or (value, 0.0, samples.total)
        step, sizes = math.log(abs(value / before)), abs(math.log(samples.total / size))
        self.last = [value, step or direction, samples.total]
        found = step != 0, step * direction < 0, sizes > 0.1 and abs(abs(step) - sizes) < 0.05
        self.changes = [a + b for a, b in zip(self.changes, found, strict=True)]
        num, turns, with_size = self.changes
        return turns > max(2, num / 3) or (turns > 0 and with_size > 1)


def first_hypothesis(
    value: float, counts: Counts, sizes: Sequence[int], is_division: bool, is_whole: bool
) -> str:
    """Return what the value of a factor suggests.

    Args:
        value: Of the factor.
        counts: Of the batch.
        sizes: Of the leading one, two, … dimensions of the elements that it scales; empty unless they are a bare sum.
        is_division: Whether the step divides by its inverse.
        is_whole: Whether it scales all terms, so that a wrong guess cannot change the ranking.
    """
    totals = {name: count.total for name, x in counts.items() if (count := x())}
    divisor = abs(1 / value)
    if not sizes:
        if is_whole and _equal(abs(value), totals[SAMPLES]):
            return "*" + SAMPLES
        is_length = is_division and _equal(divisor, totals.get(LENGTH, 0))
        return "/" + LENGTH if is_length else CONSTANT
    equal = [name for name, total in totals.items() if _equal(divisor, total)]
    equal += [ELEMENTS for size in sizes if ELEMENTS in totals and _equal(divisor, size)]
    for name in (TARGETS, SAMPLES) if is_division else ():
        total = totals.get(name, 0)
        equal += [name] if total > 1 and _equal(divisor, round(divisor / total) * total) else []
    return "/" + equal[0] if equal and divisor > 1 else CONSTANT


def unpadded_fractions(
    targets: Tensor, size: int, lengths: Mapping[str, Tensor], history: dict[str, Any]
) -> Tensor | float | None:
    """Return the fraction of a term's elements that each sample would have without padding.

    Args:
        targets: Number of each sample's elements that count, of shape (b,).
        size: Number of all its elements, which is the same for each sample.
        lengths: Of the samples before they were collated, for each field in which they differ.
        history: Of this term, updated in place.

    Returns:
        1 unless the term is known to cover padding, and ``None`` if the padding adds to it.

    Example:
        >>> unpadded_fractions(torch.tensor([6.0, 3.0]), 6, {"x": torch.tensor([2, 1])}, {})
        tensor([1.0000, 0.5000])
    """
    # Labels that are shifted against the inputs have one position less.
    options = {f"{name}-{k}": x - k for name, x in lengths.items() for k in (0, 1)}
    for name, own in options.items():
        longest = int(own.max())
        if torch.equal(targets * longest, own * targets.max()) and targets.any():
            return targets / size
        first = history.setdefault(name, [size, longest])
        if size != first[0] and size * first[1] == first[0] * longest:
            history["field"] = name
    if (own := options.get(history.get("field", ""))) is None:
        return 1.0
    fractions = own / own.max()
    return fractions if bool((targets <= fractions * size + 0.5).all()) else None


def _at_least_one(counts: Tensor) -> Tensor:
    """Replace 0 by 1, as ``max(1, count)`` does; without that bound, such a sample has nothing to divide."""
    return counts.where(counts != 0, 1.0)


def _equal(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-6, abs_tol=1e-3 * min(1, abs(other)))  # an epsilon
