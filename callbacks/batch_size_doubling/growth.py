"""Which batch size belongs to which step, and how many steps that makes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import count
from typing import Literal, TypeAlias

from lightning_sgd._inputs.validation import expect

Unit: TypeAlias = Literal["step", "epoch"]


@dataclass(frozen=True, slots=True)
class Growth:
    """Batch sizes as multiples of the first one.

    Attributes:
        every: Length of a phase, after which the batch size doubles.
        unit: Of ``every`` and of the keys of ``plan``.
        plan: Multiples by the step or epoch from which they hold; ``None`` doubles.

    Example:
        >>> growth = Growth(every=10, unit="step", largest=4)
        >>> [growth.factor(step, epoch=0) for step in (0, 9, 10, 20, 30)]
        [1, 1, 2, 4, 4]
        >>> list(growth.steps_by_epoch(num_batches=40))
        [23, 10]
    """

    every: int
    unit: Unit
    largest: int
    plan: Mapping[int, int] | None = None

    def factor(self, step: int, epoch: int) -> int:
        """Return the multiple for the next step."""
        position = step if self.unit == "step" else epoch
        if self.plan is not None:
            return self.plan[max(begin for begin in self.plan if begin <= position)]
        return int(min(2 ** min(position // self.every, 62), largest_power(self.largest)))

    def steps_by_epoch(
        self, num_batches: int, reloaded: Callable[[int], int] | None = None
    ) -> Iterator[int]:
        """Yield the optimizer steps of each epoch, up to the first that starts with the final batch size.

        Args:
            num_batches: Steps of an epoch at the first batch size.
            reloaded: Returns the steps of an epoch by the multiple, where the batch size changes between epochs only.
        """
        num_doublings = self.largest.bit_length() - 1
        last_change = max(self.plan) if self.plan else self.every * num_doublings
        step = 0
        factor = 1
        for epoch in count():
            first = step
            batch = 0
            if reloaded is not None:
                step += reloaded(self.factor(step, epoch))
            else:
                while batch < num_batches:
                    wanted = self.factor(step, epoch)
                    if can_switch(batch, factor, wanted):
                        factor = wanted
                    batch += factor
                    step += 1
            yield step - first
            position = first if self.unit == "step" else epoch
            if step == first or position >= last_change:
                return


def can_switch(batch_idx: int, old: int, new: int) -> bool:
    """Tell whether a window of accumulated batches may get another length before this batch.

    Lightning ends a window where the number of batches in the epoch is a multiple of its length. One that began
    elsewhere would end early, with gradients that were divided by another number.

    Example:
        >>> [can_switch(batch_idx, old=2, new=4) for batch_idx in (2, 3, 4)]
        [False, False, True]
    """
    return batch_idx % old == 0 and batch_idx % new == 0


def first_length(num_batches: float, factor: int, known: float) -> float:
    """Return how many batches an epoch has at the first batch size.

    Args:
        num_batches: Batches of an epoch now.
        factor: How many times the first size they have.
        known: What it was in the training that wrote the checkpoint, or 0. Batches of now have a rounded number, from
            which it cannot be computed; it is taken if it fits, so that the data and the number of ranks are the same.

    Example:
        >>> first_length(5, factor=4, known=18), first_length(5, factor=4, known=90)
        (18, 20)
    """
    estimate = num_batches * factor
    return known if abs(estimate - known) < factor else estimate


def largest_power(limit: int) -> int:
    """Return the largest power of two that is not above a limit.

    Example:
        >>> largest_power(1), largest_power(9)
        (1, 8)
    """
    return 1 << (limit.bit_length() - 1)


def multiples(plan: Mapping[int, int], batch_size: int, largest: int) -> dict[int, int]:
    """Turn the batch sizes of a plan into multiples of the first batch size.

    Args:
        plan: Samples of a step by position.
        batch_size: Samples of a step without the plan.
        largest: Largest multiple that an epoch has samples for.
    """
    for size in plan.values():
        remedy = f"The effective batch size over all ranks is {batch_size}: round to a multiple, or lower `batch_size`."
        expect(size % batch_size == 0, "plan", f"multiples of {batch_size}", size, remedy)
        limit = largest * batch_size
        remedy = "A step cannot have more samples than an epoch."
        expect(size <= limit, "plan", f"limited to {limit} samples", size, remedy)
    return {position: size // batch_size for position, size in sorted(plan.items())}


def describe_plan(plan: Mapping[int, int], unit: Unit) -> str:
    """Continue "4 samples a step, …".

    Example:
        >>> describe_plan({0: 4, 100: 8}, "step")
        'then 8 from step 100'
    """
    sizes = [f"{size} from {unit} {begin}" for begin, size in sorted(plan.items())][1:]
    return f"then {', '.join(sizes)}" if sizes else "held constant"
