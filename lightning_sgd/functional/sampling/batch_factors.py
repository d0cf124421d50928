"""Find out how a factor of a loss, and the padding of a term, depend on the batch.

A Python number does not show where it comes from. It counts with its current value, unless it divides a sum and equals
a count of the batch. Later batches decide: it follows a count once it has changed with that count, and not without it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

from torch import Tensor

CONSTANT = "constant"
UNTRACEABLE = "untraceable"
SAMPLES = "samples"
TARGETS = "targets"
ELEMENTS = "elements"
LENGTH = "length"
_POWERS = {"/": -1, "*": 1}
_ON_HOST = CONSTANT, "/" + SAMPLES, "*" + SAMPLES
_MAX_CHANGES = 16
"""After which a schedule is no longer compared with counts that wait for a device."""
_MAX_FORMS = 16
"""A loop over time steps may give each batch another number of factors."""


class Count(NamedTuple):
    """A quantity of a batch, and its value for each sample alone."""

    total: float
    alone: Tensor | float

    @property
    def at_least_one(self) -> Tensor | float:
        """As after ``max(1, count)``; without that bound, a sample that counts 0 has nothing to divide."""
        return self.alone + (self.alone == 0)


Counts: TypeAlias = Mapping[str, Callable[[], "Count | None"]]
"""In order of plausibility, and computed on demand, which may wait for a device."""


@dataclass
class Factor:
    """The evidence on one factor of a loss. The dictionaries have an entry for each hypothesis.

    Attributes:
        hypothesis: Constant, which includes schedules; untraceable; or ``/`` or ``*`` and the count that it follows.
        last: The factor and the count when they were last compared.
        streaks: Comparisons in a row in which they were proportional; negative if they were not.
        leads: Changes of the count that the factor has roughly followed, minus those that it has not.
        corrections: What the scores so far would have to be multiplied by, if that is one number.
        course: Number of batches, changes and turns of the factor, and its last direction.
        integers: Its first four values, while each has been an integer or the inverse of one.
    """

    hypothesis: str
    last: dict[str, list[float]] = field(default_factory=dict)
    streaks: dict[str, int] = field(default_factory=dict)
    leads: dict[str, int] = field(default_factory=dict)
    corrections: dict[str, float] = field(default_factory=dict)
    course: tuple[int, ...] = (0, 0, 0, 0)
    integers: list[float] | None = field(default_factory=list)

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> Factor:
        """Wrap a stored state, or migrate that of version 0.4.0."""
        if "shared" not in state:
            return cls(**state)
        name = state["hypothesis"].replace("schedule", CONSTANT)
        shared = state["shared"]
        used = shared.get(state["hypothesis"])
        lead = int(state["is_confirmed"])
        corrections = {other: x / used for other, x in shared.items()} if used and not lead else {}
        return cls(name, {}, {}, {name: lead}, corrections, (1, 0, 0, 0))

    def holds(self, name: str, value: float, counts: Counts) -> bool:
        """Return whether a hypothesis predicts the value from the last comparison."""
        if name not in self.last:
            return False
        count = _count(name, counts)
        if count is None:
            return False
        before, total = self.last[name]
        if name == CONSTANT:
            return math.isclose(value, before, rel_tol=1e-6)
        return _equal((total or 1) * (value / before) ** _POWERS[name[0]], count.total or 1)

    def observe(
        self, value: float, counts: Counts, seems: Callable[[], str], divides: bool
    ) -> float:
        """Add the evidence of a batch, and return the correction of earlier scores; NaN if they are void.

        Args:
            value: Of the factor, neither 0 nor infinite.
            counts: Of this batch, whose inverses the factor may be.
            seems: Returns the hypothesis that this batch suggests by itself.
            divides: Whether it is the inverse of a number that divides a sum.
        """
        before = self.hypothesis
        count = _count(before, counts)
        if count is None or not count.total:
            return 1.0  # without anything to count, the step has used a lower bound

        # What the earlier batches say about this one.
        holds = self.holds(before, value, counts)
        is_still = self.holds(CONSTANT, value, counts)
        follows = before != CONSTANT
        was_confirmed = self.leads.get(before, 0) > 0
        is_new = not self.last
        previous = self.last.get(CONSTANT, [value])[0]
        is_count = divides and _is_integer(1 / value) and _is_integer(1 / previous)

        # What this batch adds.
        names = self._hypotheses(counts, holds=holds)
        shown = self._shown(names, value, counts, is_count=is_count)
        self._note_course(value, previous, is_still=is_still)
        self._note_integer(value)

        # A factor that follows a count may get another coefficient, as for each epoch, but not twice in a row.
        is_first_miss = follows and not is_still and self.streaks.get(before) == -1
        is_credible = _is_integer(1 / value / count.total) or was_confirmed
        is_rescaled = is_first_miss and is_credible
        if is_new:
            if follows and not was_confirmed:
                self.hypothesis = seems()
        elif not holds and shown:
            self.hypothesis = shown[0]
        elif not holds and not is_rescaled:
            is_lost = was_confirmed or self._follows_unknown_count(is_count=is_count)
            self.hypothesis = UNTRACEABLE if is_lost and not is_still else CONSTANT
        return self._update_corrections(before, names, counts, is_still=is_still)

    def _hypotheses(self, counts: Counts, *, holds: bool) -> list[str]:
        """Return those to compare with this batch; the counts that wait for a device only if the present one fails."""
        _, changes, _, _ = self.course
        is_schedule = self.hypothesis == CONSTANT and changes >= _MAX_CHANGES
        names = [self.hypothesis, *_ON_HOST]
        if not holds and not is_schedule:
            names += ["/" + name for name in counts]
        return list(dict.fromkeys(names))  # each one once, in their order

    def _shown(
        self, names: list[str], value: float, counts: Counts, *, is_count: bool
    ) -> list[str]:
        """Compare the factor with each hypothesis, and return those that it has followed for long enough."""
        shown = []
        for name in names:
            # A schedule may meet a count by chance, so it takes two comparisons, unless the factor looks like a count.
            enough = 1 if is_count and name.startswith("/") else 2
            if self._compare(name, value, counts) >= enough:
                shown.append(name)
        return shown

    def _note_course(self, value: float, previous: float, *, is_still: bool) -> None:
        num, changes, turns, direction = self.course
        if not is_still and value != previous:
            new_direction = 1 if value > previous else -1
            changes += 1
            if new_direction == -direction:
                turns += 1
            direction = new_direction
        self.course = num + 1, changes, turns, direction

    def _note_integer(self, value: float) -> None:
        if self.integers is None or not (_is_integer(value) or _is_integer(1 / value)):
            self.integers = None
        elif value not in self.integers:
            self.integers = [*self.integers, value][:4]

    def _follows_unknown_count(self, *, is_count: bool) -> bool:
        """Return whether the factor is an integer that goes up and down, or roughly follows a known count."""
        num, changes, turns, _ = self.course
        num_earlier = num - 1
        integers = self.integers or []
        if len(integers) > 3 and turns > max(2, num_earlier / 8, changes / 2):
            return True
        if is_count and turns and integers:
            return True
        by_chance = 0 if is_count else 2
        return any(lead > by_chance for lead in self.leads.values())

    def _update_corrections(
        self, before: str, names: list[str], counts: Counts, *, is_still: bool
    ) -> float:
        """Express the corrections relative to the present hypothesis, and return that from the one ``before``."""
        known = self.corrections
        correction = 1.0 if self.hypothesis == before else known.get(self.hypothesis, math.nan)
        found = {name: x / correction for name, x in known.items()} if is_still else {}
        is_first_batch = self.course[0] == 1
        used = _shared(relative(self.hypothesis, counts))
        for name in names:
            ratio = _shared(relative(name, counts)) / used
            earlier = known.get(name, 0) / correction
            is_one_number = is_first_batch or math.isnan(correction) or math.isclose(ratio, earlier)
            found[name] = ratio if is_one_number else math.nan
        self.corrections = {name: x for name, x in found.items() if not math.isnan(x)}
        return 1.0 if math.isclose(correction, 1) else correction

    def _compare(self, name: str, value: float, counts: Counts) -> int:
        """Compare the factor with a count; return the streak if it has changed with it, now and mostly before."""
        count = _count(name, counts)
        if count is None:
            return 0
        is_exact = self.holds(name, value, counts)
        last = self.last.get(name)
        self.last[name] = [value, count.total]
        if last is None:
            return 0
        last_value, last_total = last
        streak = self.streaks.get(name, 0)
        if is_exact:
            self.streaks[name] = max(streak, 0) + 1
        else:
            self.streaks[name] = min(streak, 0) - 1

        # In logarithms, the change of the factor that the hypothesis predicts.
        growth = (count.total or 1) / (last_total or 1)
        expected = _POWERS.get(name[0], 0) * math.log(abs(growth))
        if not expected:
            return 0
        observed = math.log(abs(value / last_value))
        lead = self.leads.get(name, 0)
        if abs(observed / expected - 1) < 0.25:
            lead += 1
        elif count.total and last_total:
            lead -= 1
        self.leads[name] = lead
        return self.streaks[name] if lead > 0 else 0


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
        # Inserting it again makes it the last form to be dropped.
        self._states = self._forms.pop(form, {})
        self._forms[form] = self._states
        if len(self._forms) > _MAX_FORMS:
            del self._forms[next(iter(self._forms))]
        if state.setdefault("num_terms", num_terms) != num_terms:
            state["num_terms"] = -1
        self.has_one_form = len(self._forms) == 1 and state["num_terms"] >= 0

    def next_factor(
        self, value: float, counts: Counts, seems: Callable[[], str], kind: str
    ) -> Factor | None:
        """Return the next factor, unless this batch says nothing about it."""
        key = f"{next(self._keys)} {kind}"
        if not math.isfinite(value):
            return None
        found = Factor.of(self._states[key]) if key in self._states else None
        factor = found or self._continued(key, value, counts) or Factor(seems())
        self._states[key] = vars(factor)
        return factor

    def _continued(self, key: str, value: float, counts: Counts) -> Factor | None:
        """Find the history of a factor in another form of the loss, such as one with fewer terms."""
        for other, state in chain.from_iterable(each.items() for each in self._forms.values()):
            factor = Factor.of(state)
            is_alike = other.split()[1:] == key.split()[1:]
            names = factor.last if other == key else [factor.hypothesis]
            if is_alike and any(factor.holds(name, value, counts) for name in names):
                return deepcopy(factor)
        return None


def apparent_hypothesis(
    value: float, counts: Counts, sizes: Sequence[int], is_division: bool
) -> str:
    """Return what a factor seems to be in one batch: a constant, unless its inverse is a count.

    Args:
        value: Of the factor.
        counts: Of this batch, whose inverses the factor may be.
        sizes: Of the leading zero, one, … dimensions of the elements that it scales; empty unless they are a bare sum.
        is_division: Whether the step divides by its inverse.
    """
    divisor = abs(1 / value)
    if divisor <= 1:
        return CONSTANT
    names = list(counts) if sizes else [LENGTH]
    for name in names:
        count = counts[name]()
        if count is None:
            continue
        if name == LENGTH and sizes and is_division and _is_integer(sizes[-1] / divisor):
            samples = counts[SAMPLES]()  # as in `errors.sum() / (2 * len(x))`
            if samples and _is_integer(divisor / samples.total):
                return "/" + SAMPLES
        totals = _plausible_divisors(name, count, sizes, is_division)
        if any(_equal(divisor, total) for total in totals):
            return "/" + name
    return CONSTANT


def _plausible_divisors(
    name: str, count: Count, sizes: Sequence[int], is_division: bool
) -> list[float]:
    """Return the divisors that suggest that a factor follows this count."""
    # A count that differs between samples changes with the next batch, so a wrong guess is loud.
    is_uneven = math.isnan(_shared(count.alone))
    if not is_division:
        is_round = name in (ELEMENTS, LENGTH)  # as padded sizes and constants both are
        return [count.total] if is_uneven and not is_round else []
    if name == ELEMENTS:
        return [count.total, *sizes]
    if name == TARGETS and is_uneven:
        return [k * count.total for k in (1, 2, 3, 4)]
    return [count.total]


def relative(hypothesis: str, counts: Counts) -> Tensor | float | None:
    """Return the factor of each sample alone over that of the batch, if the hypothesis gives it."""
    count = _count(hypothesis, counts)
    if count is None:
        return None
    return (count.at_least_one / (count.total or 1)) ** _POWERS.get(hypothesis[0], 0)


def unpadded_fractions(
    targets: Tensor, sizes: Tensor, lengths: Mapping[str, Tensor], history: dict[str, Any]
) -> tuple[Tensor | float | None, bool]:
    """Return the fraction of a term's elements that each sample would have without padding.

    Args:
        targets: Number of each sample's elements that count, of shape (b,).
        sizes: Number of each sample's elements with the padding, of shape (b,).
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
    if not history.get("varies"):
        first_size = history.setdefault("size", size)
        history["varies"] = size != first_size
    # Shifted labels have one position less than the inputs.
    choices = {f"{name}-{k}": x - k for name, x in lengths.items() for k in (0, 1)}
    fits, fills, followed = _match_lengths(targets, size, choices, history)
    # A collator that pads to a fixed size does so for a sample alone too.
    was_padded = history.get("is_padded")
    if history["varies"]:
        is_padded = bool(was_padded) or fits or followed is not None
    else:
        is_padded = fills and was_padded is not False
    history["is_padded"] = is_padded
    has_changed = was_padded not in (None, is_padded)
    if not is_padded:
        return 1.0, has_changed
    if followed is not None and (targets <= followed * size + 0.5).all():
        return followed, has_changed
    # Only more targets than a sample has positions show unmasked padding; fewer are ignored targets.
    history["is_unmasked"] = not fits and (followed is not None or history.get("is_unmasked"))
    if history["is_unmasked"]:
        return None, has_changed
    if fits:
        return targets / size, has_changed
    name, unit = history.get("unit", ["", 0])
    positions = choices.get(name, targets) * unit
    return targets.maximum(positions).clamp(max=size) / size, has_changed


def _match_lengths(
    targets: Tensor, size: int, choices: Mapping[str, Tensor], history: dict[str, Any]
) -> tuple[bool, bool, Tensor | None]:
    """Compare a term that has ``size`` elements per sample with each choice of the samples' lengths.

    Returns:
        Whether the targets are proportional to some lengths, and whether the longest sample then fills the term. Third,
        the lengths over the longest one, if the size has always followed that.
    """
    fits = False
    fills = False
    followed = None
    for name, own in choices.items():
        longest = int(own.max())
        unit = float((targets / own).nan_to_num(0).max())
        has_gaps = targets.any() and targets.min() < size
        if has_gaps and targets.allclose((own * unit).clamp(max=size)):
            fits = True
            fills = fills or round(longest * unit) == size
            history["unit"] = [name, unit]
        first = history.setdefault(name, [size, longest])
        if first is None:
            continue
        first_size, first_longest = first
        if size * first_longest != first_size * longest:
            history[name] = None
        elif history["varies"]:
            followed = own / longest
            history["unit"] = [name, size / longest]
    return fits, fills, followed


def must_check_padding(history: dict[str, Any], size: int, divides: bool) -> bool:
    """Count a batch, and return whether it needs :func:`unpadded_fractions`, which waits for the device.

    Args:
        history: Of a term, updated in place.
        size: Number of its elements per sample.
        divides: Whether the step divides by that number.
    """
    age = history.get("age", -1) + 1
    history["age"] = age
    is_open = divides if history.get("is_padded") else size != history.get("size")
    return is_open or age % 256 < 8 or bool(history.get("is_unmasked"))


def _count(hypothesis: str, counts: Counts) -> Count | None:
    if hypothesis == CONSTANT:
        return Count(1, 1.0)
    name = hypothesis[1:]
    return counts[name]() if name in counts else None


def _shared(values: Tensor | float | None) -> float:
    """Return the value that all samples have, or else NaN."""
    if isinstance(values, Tensor):
        return float(values[0]) if (values == values[0]).all() else math.nan
    return math.nan if values is None else values


def _is_integer(number: float) -> bool:
    return _equal(number, round(number))


def _equal(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-6, abs_tol=1e-3 * min(1, abs(other)))  # an epsilon
