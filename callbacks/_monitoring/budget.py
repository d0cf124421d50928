"""Decide which measurements a monitor can afford, and how large they are."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields
from typing import Any, Literal, NamedTuple, TypeAlias

from lightning_sgd._inputs.validation import expect

Kind: TypeAlias = Literal["look", "glance"]
"""The kind of a measurement, in the words that checkpoints store."""
FULL: Kind = "look"
"""A measurement of all quantities."""
CHEAP: Kind = "glance"
"""A measurement of the cheap quantities only."""

QUICK = 0.1
"""Seconds below which a measurement is not replaced by a cheap one."""
NEGLIGIBLE = 0.5
"""Seconds below which the first and the final measurement are not shrunk."""
PLANNED = 0.8
"""Fraction of the budget that is planned. The rest covers per-batch hooks and timing noise."""
NUM_PARTS = 4
"""A run is divided into this many parts, and each should end with a measurement."""

SETTINGS = "every", "max_overhead", "full_every", "has_cheap_measurement", "is_cheap_free", "sizes"
"""Attributes that are not saved in checkpoints."""
STORED_AS = {
    "full_cost": "look_cost",
    "cheap_cost": "glance_cost",
    "spent_on_cheap": "spent_on_glances",
}
"""The keys in checkpoints that differ from the names of their attributes."""


class Sizes(NamedTuple):
    """How far a measurement can shrink, in units of equal cost such as batches or layers.

    Attributes:
        full: The size that the user asked for.
        smallest: The smallest size that gives a point on a curve.
        final: The smallest size that supports a conclusion about the final model.
        multiple: Shrunk sizes are rounded down to a multiple of this.
    """

    full: int = 1
    smallest: int = 1
    final: int = 1
    multiple: int = 1


class Choice(NamedTuple):
    """The kind and the size of the next measurement."""

    kind: Kind
    size: int


@dataclass(slots=True)
class TimeBudget:
    """Spread a budget of ``max_overhead`` times the training time over a run.

    The first and the final measurement are always made. Their cost is spread over the run if its length is known. At
    each interval in between, the first of these that the budget allows is chosen:

    1. A full measurement. Slow ones are ``full_every`` intervals apart if the monitor has a cheap alternative.
    2. A shrunk measurement, if there have been fewer intermediate ones than completed quarters of the run.
    3. A cheap measurement. These get at most half of the budget.

    So that a short run still gets a curve, the smallest measurement of each quarter is not held back by the cost of the
    first and the final one. The total is thus at most the budget plus those two.

    Attributes:
        max_overhead: Budget, as a fraction of the training time. ``None`` measures in full at every interval.
        full_every: Intervals between full measurements that take 0.1 s or more.
        has_cheap_measurement: Whether the monitor has a cheap measurement.
        is_cheap_free: Whether cheap measurements are made regardless of the budget.
        sizes: How far a measurement can shrink.
        next_tick: Count of steps or epochs at which to decide again.
        begin: Count at the first measurement; ``None`` before it.
        last_full: Count at the last measurement that was not a cheap one.
        spent: Seconds of all measurements.
        spent_on_cheap: Seconds of all cheap measurements.
        spent_on_first: Seconds of the first measurement.
        num_later: Measurements after the first one, not counting cheap ones.
        full_cost: Expected seconds of a full measurement, extrapolated from the last one.
        cheap_cost: Seconds of the last cheap measurement; 0 before the first one.
        first_calls: Seconds of one-time work such as compilation, which is not charged.

    Example:
        >>> budget = TimeBudget(every=10, max_overhead=0.02, sizes=Sizes(64, 4, 16))
        >>> budget.record(FULL, now=0, cost=4.0, size=4)
        >>> budget.choose(now=10, seconds=10.0, progress=0.01)
        >>> budget.next_tick
        250
        >>> budget.choose(now=250, seconds=250.0, progress=0.25) == Choice(FULL, size=4)
        True
    """

    every: int
    max_overhead: float | None
    full_every: int = 1
    has_cheap_measurement: bool = False
    is_cheap_free: bool = False
    sizes: Sizes = Sizes()  # noqa: RUF009  # immutable
    next_tick: int = 0
    begin: int | None = None
    last_full: int = 0
    spent: float = 0.0
    spent_on_cheap: float = 0.0
    spent_on_first: float = 0.0
    num_later: int = 0
    full_cost: float = 0.0
    cheap_cost: float = 0.0
    first_calls: float = 0.0

    def __post_init__(self) -> None:
        remedy = "Give a number of steps or epochs."
        expect(self.every >= 1, "every_n_steps or every_n_epochs", "at least 1", self.every, remedy)
        is_valid = self.max_overhead is None or 0 < self.max_overhead <= 1
        remedy = "0.01 is one percent; None measures at every interval regardless of the cost."
        expect(is_valid, "max_overhead", "in (0, 1]", self.max_overhead, remedy)

    def is_due(self, now: int) -> bool:
        """Return whether it is time to decide, after ``now`` steps or epochs."""
        return now >= self.next_tick

    @property
    def needs_time(self) -> bool:
        """Whether the decision depends on the training time."""
        return self.max_overhead is not None and self.begin is not None

    @property
    def alternates(self) -> bool:
        """Whether full measurements are so slow that there are cheap ones between them."""
        slow = self.full_cost > QUICK and self.full_every > 1
        return self.has_cheap_measurement and self.max_overhead is not None and slow

    def cost_of(self, size: int) -> float:
        """Return the expected seconds of a measurement of this size."""
        return self.full_cost * min(size / self.sizes.full, 1.0)

    def overhead_for(self, num_measurements: int, seconds: float) -> float | None:
        """Return the ``max_overhead`` that allows this many measurements; ``None`` if the present one does."""
        if self.max_overhead is None or self.full_cost <= 0:
            return None
        cost = num_measurements * self.cost_of(self.sizes.smallest)
        needed = cost / (PLANNED * seconds) if seconds > 0 else math.inf
        return needed if needed > self.max_overhead else None

    def first_size(self, run_seconds: float) -> int:
        """Size the first measurement, given ``full_cost`` and the expected training time (0 if unknown)."""
        return self._mandatory_size(
            self._budget(run_seconds) / (2 * NUM_PARTS), self.sizes.smallest
        )

    def final_size(self, seconds: float) -> int:
        """Size the final measurement to what is left of the budget."""
        return self._mandatory_size(self._budget(seconds) - self.spent, self.sizes.final)

    def choose(self, now: int, seconds: float, progress: float = 0.0) -> Choice | None:
        """Choose a measurement; if none is affordable, return ``None`` and postpone the next decision.

        ``seconds`` of training exclude measurements; ``progress`` is 1 at the end, and 0 in a run of unknown length.
        """
        full = self.sizes.full
        if self.max_overhead is None or self.begin is None:
            return Choice(FULL, full)
        if progress >= 1:
            return Choice(FULL, self.final_size(seconds))
        budget = self._budget(seconds)
        charged = self._charged(seconds, progress)
        is_wanted = not self.alternates or now >= self.last_full + self.full_every * self.every
        if is_wanted and charged + self._full_estimate <= budget:
            return Choice(FULL, full)

        is_behind = self._is_behind(progress)
        limit = budget
        used = charged
        if is_behind and progress:
            # Borrow from the next quarter: warm-up inflates the estimate from the first measurement.
            ahead = min(progress + 1 / NUM_PARTS, 1.0) / progress
            limit = self.max_overhead * seconds * ahead
            used = self.spent - self.spent_on_first
        if is_behind and used + self.cost_of(self.sizes.smallest) <= limit:
            return Choice(FULL, self._size_within(budget - charged, self.sizes.smallest))
        if self._budget_for_cheap(used) <= limit:
            return Choice(CHEAP, full)
        self._postpone(now, budget, self._budget_needed(charged, is_behind), progress)
        return None

    def record(
        self,
        kind: Kind,
        now: int,
        cost: float,
        first_calls: float = 0.0,
        size: int | None = None,
    ) -> None:
        """Charge a measurement, whose ``cost`` excludes ``first_calls``, and decide again one interval later."""
        if self.begin is None:
            self.begin = now
            self.spent_on_first = cost
        elif kind == FULL:
            self.num_later += 1
        self.first_calls += first_calls
        self.spent += cost
        self.skip(now)
        if kind == FULL:
            self.full_cost = cost if size is None else cost * self.sizes.full / size
            self.last_full = now
        else:
            self.cheap_cost = cost
            self.spent_on_cheap += cost

    def skip(self, now: int) -> None:
        """Decide again one interval later."""
        self.next_tick = now + self.every

    def state_dict(self) -> dict[str, Any]:
        """Return what has been spent, and when to decide again."""
        names = [field.name for field in fields(self) if field.name not in SETTINGS]
        return {STORED_AS.get(name, name): getattr(self, name) for name in names}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`; keys that an older checkpoint lacks get their defaults."""
        for field in fields(self):
            if field.name not in SETTINGS:
                key = STORED_AS.get(field.name, field.name)
                setattr(self, field.name, state_dict.get(key, field.default))

    def reset(self) -> None:
        """Restore the state before the first measurement."""
        self.load_state_dict({})

    def _budget(self, seconds: float) -> float:
        return math.inf if self.max_overhead is None else PLANNED * self.max_overhead * seconds

    def _charged(self, seconds: float, progress: float) -> float:
        """Return the seconds charged so far, with the first and the final measurement spread over the run."""
        if not progress:
            return self.spent
        final = self._mandatory_size(self._budget(seconds / progress) / 2, self.sizes.final)
        mandatory = self.spent_on_first + self.cost_of(final)
        return self.spent - self.spent_on_first + progress * mandatory

    def _is_behind(self, progress: float) -> bool:
        """Return whether the curve has so few points that a shrunk measurement is better than none."""
        if progress:
            return self.num_later < math.floor(NUM_PARTS * progress)
        return self.sizes.smallest < self.sizes.full and self.num_later < NUM_PARTS - 1

    @property
    def _full_estimate(self) -> float:
        # A quick first measurement is mostly one-time work, such as imports and allocations.
        return 0.0 if not self.num_later and self.full_cost <= QUICK else self.full_cost

    def _mandatory_size(self, seconds: float, smallest: int) -> int:
        if self.full_cost <= NEGLIGIBLE:
            return self.sizes.full
        return self._size_within(seconds, smallest)

    def _size_within(self, seconds: float, smallest: int) -> int:
        full = self.sizes.full
        multiple = self.sizes.multiple
        if self.full_cost <= max(seconds, 0.0):
            return full
        size = int(full * seconds / self.full_cost) // multiple * multiple
        return min(max(size, smallest), full)

    def _budget_for_cheap(self, charged: float) -> float:
        if not self.has_cheap_measurement:
            return math.inf
        if self.is_cheap_free:
            return 0.0
        return max(charged + self.cheap_cost, 2 * (self.spent_on_cheap + self.cheap_cost))

    def _budget_needed(self, charged: float, is_behind: bool) -> float:
        """Return the budget, in seconds, at which some measurement becomes affordable."""
        shrunk = self.cost_of(self.sizes.smallest) if is_behind else math.inf
        return min(charged + min(self._full_estimate, shrunk), self._budget_for_cheap(charged))

    def _postpone(self, now: int, budget: float, needed: float, progress: float) -> None:
        """Skip the decisions that would fail at the present pace: each one synchronizes the ranks."""
        assert self.begin is not None  # the first measurement is always made
        wait = (needed - budget) * (now - self.begin) / budget if budget > 0 else 0.0
        if progress:
            next_part = (math.floor(NUM_PARTS * progress) + 1) / NUM_PARTS
            wait = min(wait, now * (next_part / progress - 1))
        self.next_tick = now + self.every * max(1, math.ceil(round(wait / self.every, 6)))
