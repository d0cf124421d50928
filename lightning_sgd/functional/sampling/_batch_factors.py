"""Find out how a factor of a loss, and the padding of a term, depend on the batch.

A Python number does not show where it comes from. So its first value suggests a hypothesis, such as "half the inverse
batch size", and every later batch tests it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

from torch import Tensor

CONSTANT, SCHEDULE, UNTRACEABLE = "constant", "schedule", "untraceable"
SAMPLES, TARGETS, ELEMENTS, LENGTH = "samples", "targets", "elements", "length"
_POWERS = {"/": -1, "*": 1}
_MAX_SMALL = 4
"""Up to which an integer is more often a constant than a size."""
_MAX_MULTIPLE = {TARGETS: _MAX_SMALL, SAMPLES: 16}
"""Up to which a round divisor is taken for a multiple of a count; 1000 is rather a constant."""
_MAX_RESTARTS = 2
"""An unknown count is a multiple of the batch size now and then, but it changes more often than a loss does."""
_MAX_FORMS = 16
"""A loop over time steps may give each batch another number of factors."""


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
        num_restarts: How often the ratio has changed.
        last: The latest value of a schedule, its change, and the batch size.
        changes: How often it was seen, has turned around, and changed by the ratio of two batch sizes.
    """

    hypothesis: str
    ratios: dict[str, float]
    shared: dict[str, float]
    is_confirmed: bool = False
    num_restarts: int = 0
    last: list[float] = field(default_factory=list)
    changes: list[int] = field(default_factory=lambda: [0, 0, 0])

    @classmethod
    def first(cls, value: float, counts: Counts, hypothesis: str) -> Factor:
        """Start from one batch."""
        ratios, shared = {CONSTANT: value}, {CONSTANT: value}
        for name, count in _known(counts).items():
            own = _at_least_one(count.alone).unique().tolist()
            for sign, power in _POWERS.items():
                ratios[sign + name] = ratio = value / (count.total or 1) ** power
                shared |= {sign + name: ratio * own[0] ** power} if len(own) == 1 else {}
        return cls(hypothesis, ratios, shared)

    def holds(self, value: float, counts: Counts, hypothesis: str | None = None) -> bool:
        """Return whether a hypothesis, by default the current one, gives the value of a batch."""
        hypothesis = hypothesis or self.hypothesis
        if hypothesis not in self.ratios:
            return False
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
            guess: Returns the hypothesis that this batch suggests by itself.
            divides: Whether it is the inverse of a number that divides a sum. An integer there is no schedule.

        Returns:
            The right factor of the earlier samples over the one that they got; NaN if that differs between them.
        """
        before = self.hypothesis
        divides &= all(_equal(x, round(x)) for x in (1 / value, 1 / self.ratios[CONSTANT]))
        if before == SCHEDULE and self._follows_batch(value, counts):
            self.hypothesis = UNTRACEABLE
            return math.nan
        if before in (SCHEDULE, UNTRACEABLE) or self.holds(value, counts):
            self.is_confirmed |= before[0] in _POWERS and not self.holds(value, counts, CONSTANT)
            return 1.0
        fresh = Factor.first(value, counts, guess())
        for other in (x for x in (fresh.hypothesis, *self.ratios) if self.holds(value, counts, x)):
            correction = self.shared.get(other, math.nan) / self.shared.get(before, math.nan)
            correction = 1.0 if math.isclose(correction, 1, rel_tol=1e-5) else correction
            # A ramp of 1, 2, 3, … soon meets a count that grows in the same way.
            is_chance = other[0] == "*" and other[1:] != SAMPLES
            if correction == 1 or not (self.is_confirmed or is_chance):
                self.hypothesis = other
                if correction != 1:  # the batch that suggested it cannot confirm it
                    self.ratios, self.shared = fresh.ratios, {}
                return correction
        # The loss may have changed its form, or the first batch had nothing to count.
        rests = {name: abs(1 / x) for name, x in fresh.ratios.items() if name[0] == "/"}
        is_alike = before in rests and _equal(rests[before], round(rests[before]))
        rest = rests.get(fresh.hypothesis, 0)
        is_count = _equal(rest, 1) if self.is_confirmed else divides and rest > 0
        if (is_alike or is_count) and self.num_restarts < _MAX_RESTARTS:
            self.hypothesis = before if is_alike else fresh.hypothesis
            self.ratios, self.shared = fresh.ratios, fresh.shared
            self.num_restarts += 1
            return 1.0 if is_alike or self.is_confirmed else math.nan
        if self.is_confirmed:
            return 1.0  # only this batch is in doubt
        self.hypothesis = UNTRACEABLE if divides else SCHEDULE
        return 1.0 if before == CONSTANT and not divides else math.nan

    def alone(self, value: float, counts: Counts, per_element: bool) -> Tensor | float | None:
        """Return the factor of each sample alone, if it is known; ``per_element`` gives each sample one element."""
        if self.hypothesis != SCHEDULE and not self.holds(value, counts):
            return None
        sign, name = self.hypothesis[0], self.hypothesis[1:]
        count = counts[name]() if sign in _POWERS else None
        if count is None or count.total == 0:
            return value
        own = 1.0 if per_element else _at_least_one(count.alone)
        factor: Tensor | float = value * (own / count.total) ** _POWERS[sign]
        return factor

    def _follows_batch(self, value: float, counts: Counts) -> bool:
        """Return whether a factor goes up and down as no schedule does."""
        samples = counts[SAMPLES]()
        assert samples is not None
        before, direction, size = self.last or (value, 0.0, samples.total)
        step, sizes = math.log(abs(value / before)), abs(math.log(samples.total / size))
        self.last = [value, step or direction, samples.total]
        found = 1, step * direction < 0, sizes > 0.1 and abs(abs(step) - sizes) < 0.05
        self.changes = [a + b for a, b in zip(self.changes, found, strict=True)]
        num, turns, with_size = self.changes
        return turns > max(2, num / 8) or (turns > 0 and with_size > 1)


class FactorHistory:
    """The factors of a loss, which must be observed in the order of ``names``.

    Args:
        state: Plain values that last for the run, updated in place.
        names: Of the operations that apply the factors. They identify the form of the loss.
        num_terms: Of the loss. Its scores so far can be rescaled only if it has always had these terms.
    """

    def __init__(self, state: dict[str, Any], names: Sequence[str], num_terms: int) -> None:
        self._forms: dict[str, dict[str, Any]] = state.setdefault("forms", {})
        self._keys = (f"{k} {name}" for k, name in enumerate(names))
        form = " ".join(names)
        self._states = self._forms[form] = self._forms.pop(form, {})
        if len(self._forms) > _MAX_FORMS:
            del self._forms[next(iter(self._forms))]
        state["num_terms"] = num_terms if state.get("num_terms", num_terms) == num_terms else -1
        self.has_one_form = len(self._forms) == 1 and state["num_terms"] >= 0

    def observe(
        self,
        value: float,
        counts: Counts,
        guess: Callable[[], str],
        is_sum: bool,
        is_division: bool,
    ) -> tuple[Factor | None, float]:
        """Return the next factor, unless this batch says nothing about it, and the result of its ``observe``."""
        key = f"{next(self._keys)} {is_sum} {is_division}"
        is_first = key not in self._states
        if not math.isfinite(value):
            return None, 1.0
        factor = self._continued(key, value, counts) if is_first else Factor(**self._states[key])
        factor = factor or Factor.first(value, counts, guess())
        self._states[key] = vars(factor)
        return factor, factor.observe(value, counts, guess, is_sum and is_division)

    def _continued(self, key: str, value: float, counts: Counts) -> Factor | None:
        """Find the history of a factor in another form of the loss, such as one with fewer terms."""
        for other, state in chain.from_iterable(each.items() for each in self._forms.values()):
            if other.split()[1:] == key.split()[1:]:  # the same kind of operation
                factor = Factor(**state)
                alternatives = list(factor.ratios) if other == key else [CONSTANT]
                possible = [factor.hypothesis, *([] if factor.is_confirmed else alternatives)]
                if any(factor.holds(value, counts, each) for each in possible):
                    return factor
        return None


def first_hypothesis(
    value: float, counts: Counts, sizes: Sequence[int], is_division: bool, is_whole: bool
) -> str:
    """Return what the value of a factor suggests: a count that it equals, or that leaves a rounder number.

    Args:
        sizes: Of the leading one, two, … dimensions of the elements that it scales; empty unless they are a bare sum.
        is_division: Whether the step divides by its inverse.
        is_whole: Whether it scales all terms, so that a wrong guess cannot change the ranking.

    Example:
        >>> import torch
        >>> counts = {"samples": lambda: Count(32, torch.ones(32))}
        >>> [first_hypothesis(x, counts, [32], False, True) for x in (0.1 / 32, 0.1)]
        ['/samples', 'constant']
    """
    totals, divisor = {name: x.total for name, x in _known(counts).items()}, abs(1 / value)
    if not sizes:
        if is_whole and abs(value) > _MAX_SMALL and _equal(abs(value), totals[SAMPLES]):
            return "*" + SAMPLES
        is_length = is_division and _equal(divisor, totals.get(LENGTH, 0))
        return "/" + LENGTH if is_length else CONSTANT
    equal = [name for name, total in totals.items() if divisor > 1 and _equal(divisor, total)]
    equal += [
        ELEMENTS for size in sizes if size > 1 and ELEMENTS in totals and _equal(divisor, size)
    ]
    rests = {name: divisor / totals[name] for name in _MAX_MULTIPLE if totals.get(name, 0) > 1}
    integers = {name: x for name, x in rests.items() if is_division and _equal(x, round(x))}
    multiples = [name for name, rest in integers.items() if rest <= _MAX_MULTIPLE[name]]
    rounder = [name for name, rest in rests.items() if _digits(rest) < _digits(divisor)]
    # A sum is seldom divided by a length and not by the batch size.
    found = [*(x for x in equal if x != LENGTH), *multiples, *equal, *rounder]
    return "/" + found[0] if found else CONSTANT


def unpadded_fractions(
    targets: Tensor, sizes: Tensor, lengths: Mapping[str, Tensor], history: dict[str, Any]
) -> tuple[Tensor | float | None, bool]:
    """Return the fraction of a term's elements that each sample would have without padding.

    Args:
        targets: Number of each sample's elements that count, of shape (b,).
        lengths: Of the samples before they were collated, for each field in which they differ.
        history: Of this term, updated in place.

    Returns:
        1 unless the term is known to cover padding, and ``None`` if the padding adds to it. Second, whether
        earlier batches were misjudged.

    Example:
        >>> import torch
        >>> lengths = {"x": torch.tensor([2, 1])}
        >>> unpadded_fractions(torch.tensor([6.0, 3.0]), torch.tensor([6.0, 6.0]), lengths, {})
        (tensor([1.0000, 0.5000]), False)
    """
    size = int(sizes[0])
    if not sizes.min() == sizes.max() > 1:
        return 1.0, False
    history["varies"] = history.get("varies") or history.setdefault("size", size) != size
    fits = fills = False
    followed = None
    # Labels that are shifted against the inputs have one position less.
    for name, own in {f"{name}-{k}": x - k for name, x in lengths.items() for k in (0, 1)}.items():
        longest, expected = int(own.max()), own * (targets / own).nan_to_num(0).max()
        if targets.any() and targets.min() < size and targets.allclose(expected.clamp(max=size)):
            fits, fills = True, fills or round(float(expected.max())) == size
        first = history.setdefault(name, [size, longest])
        history[name] = first if first and size * first[1] == first[0] * longest else None
        followed = own / longest if history[name] and history["varies"] else followed
    # A collator that pads to a fixed size does so for a sample alone too.
    was_padded = history.get("is_padded")
    if history["varies"]:
        is_padded = bool(was_padded) or fits or followed is not None
    else:
        is_padded = fills and was_padded is not False
    history["is_padded"], has_changed = is_padded, was_padded not in (None, is_padded)
    if not is_padded:
        return 1.0, has_changed
    if followed is not None and (targets <= followed * size + 0.5).all():
        return followed, has_changed
    history["is_unmasked"] = history.get("is_unmasked") or not fits
    return targets / size if fits else None, has_changed


def must_check_padding(history: dict[str, Any], size: int, divides: bool) -> bool:
    """Count a batch, and return whether it needs :func:`unpadded_fractions`, which waits for the device.

    Args:
        size: Number of its elements per sample.
        divides: Whether the step divides by that number.
    """
    history["age"] = age = history.get("age", -1) + 1
    is_open = divides if history.get("is_padded") else size != history.get("size")
    return is_open or age % 256 < 8 or bool(history.get("is_unmasked"))


def _known(counts: Counts) -> dict[str, Count]:
    return {name: count for name, compute in counts.items() if (count := compute())}


def _digits(number: float) -> int:
    """Return the significant digits of a positive number or of its inverse, whichever has fewer."""
    return min(len(f"{x:.5e}".partition("e")[0].rstrip("0")) - 1 for x in (number, 1 / number))


def _at_least_one(counts: Tensor) -> Tensor:
    """Replace 0 by 1, as ``max(1, count)`` does; without that bound, such a sample has nothing to divide."""
    return counts.where(counts != 0, 1.0)


def _equal(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-6, abs_tol=1e-3 * min(1, abs(other)))  # an epsilon
