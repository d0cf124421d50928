"""Evaluate the untraced numbers of a loss, and its padded terms, for each sample alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._capture.loss_formula import (
    DIVISIONS,
    Denominator,
    Formula,
    Operation,
    Scale,
    Term,
    evaluate,
    scales_of,
)
from lightning_sgd._capture.step_trace import StepTrace
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.sampling import batch_factors as factors
from lightning_sgd.functional.sampling.batch_factors import Count, Counts, FactorHistory

_MAX_APART = 8
"""Most terms whose contributions to the scores are kept apart."""


@dataclass
class LossFactors:
    """Applies what a run has learned about its loss to one step, and tests it there.

    Attributes:
        history: Of the run, updated in place.
        trained: The verified terms that have gradients.
        by_sum: Whether a sample's loss is not to be divided by its number of positions.
        corrections: What the scores of earlier batches must be multiplied by; NaN if they are void. The key is the
            number of the trained term whose contribution is meant, or ``None`` for all.
        is_open: Whether a batch of another size may yet correct some terms and not others.
        is_untraceable: Whether a factor follows the batch in an unknown way.
        is_own_mean: Whether the only term was replaced by its mean over each sample's targets for that reason.
    """

    trace: StepTrace
    history: dict[str, Any]
    parts: Sequence[Formula]
    trained: Sequence[Term]
    is_linear: bool
    by_sum: bool
    corrections: dict[int | None, float] = field(default_factory=dict)
    is_open: bool = False
    is_untraceable: bool = False
    is_own_mean: bool = False
    _has_new_padding: bool = False

    def unpad(self) -> list[Term]:
        """Set ``unpadded`` of the terms, and return those to which the padding adds."""
        padded = []
        for k, term in enumerate(self.trained if self.trace.lengths else ()):
            counted = term.counted
            if counted is None or counted.sums is None or counted.masses is None or term.is_ragged:
                continue
            state = self.history.setdefault(f"term {k} {len(term.shape)} {term.is_sum}", {})
            size = term.shape.numel() * term.span // self.trace.num_samples
            is_mean = term.denominator is Denominator.SIZE
            if not factors.must_check_padding(state, size, is_mean or "by size" in self.history):
                continue
            targets, sizes = torch.stack([counted.sums, counted.masses]).cpu() * term.span
            found, is_new = factors.unpadded_fractions(targets, sizes, self.trace.lengths, state)
            if isinstance(found, Tensor):
                term.unpadded = upload(found, counted.sums.device)
            self._has_new_padding |= is_new
            if is_new and (found is None or is_mean):
                self.corrections[None] = math.nan
            if found is None:
                padded += [term]
        return padded

    def alone(self) -> dict[Formula, Tensor]:
        """Return what each part that has an untraced factor must be multiplied by for a sample alone."""
        traced: set[Formula] = set()
        scaled: dict[Formula, Sequence[Scale]] = {}
        for part in self.parts:
            if isinstance(part, Operation) and not traced.isdisjoint(part.operands):
                scaled[part] = scales_of(part.name, part.arguments, partial(_is_number, traced))
            if isinstance(part, Term) or part in scaled:
                traced |= {part}
        # In a loop over samples, a number that differs between them is each sample's own.
        loop = [term for term in self.trained if not term.shape]
        is_common = len(loop) > 2 and all(each.scales == loop[0].scales for each in loop)
        scaled |= {x: x.scales for x in self.trained if x.shape or (is_common and x is loop[0])}
        names = {x: getattr(x, "name", "sum") for x in self.parts if scaled.get(x)}
        history = FactorHistory(self.history, list(names.values()), len(self.trained) - len(loop))
        sums = set[Formula](term for term in self.trained if term.is_sum)  # not divided by a count
        corrections: dict[Formula, Tensor] = {}
        for part in self.parts:
            operands = getattr(part, "operands", [part])
            is_sum = not sums.isdisjoint(operands)
            is_divided = getattr(part, "name", "") in DIVISIONS and operands[-1] in traced - sums
            group: Sequence[Formula] = loop if loop and part is loop[0] else [part]
            found = None
            if part in names:
                found = self._correction(group, scaled[part], is_sum, history)
            if found is not None:
                corrections |= dict.fromkeys(group, found)
                sums.difference_update(group)
            elif is_sum and not is_divided:
                sums.add(part)
        return corrections

    def _correction(
        self,
        group: Sequence[Formula],
        scales: Sequence[Scale],
        is_sum: bool,
        history: FactorHistory,
    ) -> Tensor | None:
        """Test the factor of some parts, and return its value for each sample alone over that for the batch."""
        reals, values = zip(*(self._values(*each) for each in scales), strict=True)
        real = math.prod(reals)
        value = math.prod(values)
        inner = {each for part in group for each in part.parts()}
        terms = [term for term in self.trained if term in inner]
        counts = self._counts(terms)
        sizes = _leading_sizes(terms[0].shape) if is_sum and terms else []
        is_division = any(power < 0 for _, power in scales)
        seems = partial(factors.apparent_hypothesis, value, counts, sizes, is_division)
        by_element = self.by_sum and any(x.has_positions or x.is_ragged for x in terms)
        if by_element:
            counts = {name: partial(_of_one_element, count) for name, count in counts.items()}
        factor = history.next_factor(value, counts, seems, f"{is_sum} {is_division}")
        if factor is None:
            return None
        correction = factor.observe(value, counts, seems, is_sum and is_division)
        is_lost = factor.hypothesis == factors.UNTRACEABLE
        # The weight of one of several means may adapt to the training in any way.
        if is_lost and not is_sum and len(self.trained) > 1:
            return None
        if factor.hypothesis[1:] in (factors.ELEMENTS, factors.LENGTH):
            self.history["by size"] = True
            if self._has_new_padding:
                correction = math.nan
        is_scale = self.is_linear and history.has_one_form
        if is_scale and is_sum and self._is_apart(terms):
            self.is_open |= "/" + factors.SAMPLES not in factor.leads
        if correction != 1:
            self._note_correction(correction, group, terms, is_scale=is_scale)
        relative = factors.relative(factor.hypothesis, counts)
        own = None if relative is None else value * relative
        if is_lost and len(self.trained) == 1:
            targets = counts[factors.TARGETS]() if is_sum and not by_element else None
            own = 1.0 if targets is None else 1 / targets.at_least_one
            self.is_own_mean = True
        return self._over_batch(own, real)

    def _is_apart(self, terms: Sequence[Term]) -> bool:
        """Return whether these are only some of the terms, whose scores can be corrected apart from the others."""
        is_part = len(terms) < len(self.trained) <= _MAX_APART
        return is_part and all(term.shape for term in self.trained)

    def _note_correction(
        self, correction: float, group: Sequence[Formula], terms: Sequence[Term], *, is_scale: bool
    ) -> None:
        """Note the correction of earlier scores; it is NaN unless the factor scales all that its terms contribute."""
        keys: list[int | None] = [None]  # which stands for the whole loss
        if is_scale and self._is_apart(terms):
            keys = [self.trained.index(term) for term in terms]
            rest = self.without(terms)
        elif is_scale and len(terms) == len(self.trained):
            rest = 0.0
        else:
            rest = math.nan
        if not math.isclose(self.without(group), rest):
            correction = math.nan
        for key in keys:
            self.corrections[key] = self.corrections.get(key, 1.0) * correction

    def _over_batch(self, own: Tensor | float | None, real: float) -> Tensor | None:
        """Divide the factors of the samples alone by that of the batch; ``None`` if they are unknown or equal to it."""
        if own is None:
            self.is_untraceable = True
            return None
        if not isinstance(own, Tensor) and own == real:
            return None
        return torch.as_tensor(own / real, device="cpu").expand(self.trace.num_samples)

    def _values(self, number: Any, power: int) -> tuple[float, float]:
        """Return a factor as it is, and as it would be if all ranks had this batch; NaN for 0."""
        real = float(number.value if isinstance(number, Formula) else number)
        value = real
        reads = (x for read, x in self.trace.reads if read == real)
        source = number if isinstance(number, Formula) else next(reads, None)
        if isinstance(source, Operation) and not any(isinstance(x, Term) for x in source.parts()):
            local = {x: x.value[None].float() for x in source.parts() if type(x) is Formula}
            found = evaluate(source.parts(), local)
            value = real if found is None else float(found)
        return (real or math.nan) ** power, (value or math.nan) ** power

    def _counts(self, terms: Sequence[Term]) -> Counts:
        num = self.trace.num_samples
        reads = self.trace.reads
        found: dict[str, Callable[[], Count | None]] = {
            factors.SAMPLES: lambda: Count(num, 1.0),
            **{f"read {k}": partial(self._read, terms, [x]) for k, x in enumerate(reads[:8])},
            "all reads": partial(self._read, terms, reads),
            factors.TARGETS: partial(_elements, terms, True, 1),
            factors.ELEMENTS: partial(_elements, terms, False, 1),
            factors.LENGTH: partial(_elements, terms, False, num),
        }
        return {name: cache(compute) for name, compute in found.items()}

    def _read(self, terms: Sequence[Term], reads: Sequence[tuple[float, Formula]]) -> Count | None:
        """Evaluate the sum of counts that the step has read as Python numbers."""
        found = []
        for parts in (formula.parts() for _, formula in reads):
            counts = [each for each in parts if isinstance(each, Term)]
            for count in counts:
                count.lay_out_like(terms, self.trace.num_samples)
            is_known = all(x.sums is not None for x in counts) and not any(x.is_data for x in parts)
            own = evaluate(parts, {each: each.alone() for each in counts}) if is_known else None
            if own is None:
                return None
            found.append(own.cpu())
        return Count(sum(x for x, _ in reads), torch.stack(found).sum(0)) if found else None

    def without(self, parts: Sequence[Formula]) -> float:
        """Return the loss without its penalties if some parts are 0."""
        zeros = {each: torch.zeros_like(each.value)[None] for each in parts}
        graphs = {each for each in self.parts if each.has_graph}
        rest = evaluate(self.parts, {x: x.value[None] for x in self.trained} | zeros, graphs)
        return math.nan if rest is None else float(rest)


def _of_one_element(compute: Callable[[], Count | None]) -> Count | None:
    count = compute()
    return count and Count(count.total, 1.0)


def _is_number(traced: set[Formula], part: Any) -> bool:
    is_constant = isinstance(part, Formula) and part not in traced and not part.has_graph
    return is_constant and part.value.numel() == 1 and not any(x.is_data for x in part.parts())


def _elements(terms: Sequence[Term], only_targets: bool, divisor: int) -> Count | None:
    """Count the elements of terms, or those of them that are targets. A sample alone has no padding."""
    found = []
    for term in terms:
        counted = term.counted
        if counted is None:
            return None
        counts = counted.sums if only_targets else counted.masses
        if counts is None:
            return None
        found.append(torch.stack([counts, counts if only_targets else counts * term.unpadded]))
    if not found:
        return None
    total, own = torch.stack(found).sum(0).cpu().double()
    return Count(float(total.sum()) / divisor, own)


def _leading_sizes(shape: torch.Size) -> list[int]:
    """Return the number of elements in the first zero, one, … dimensions."""
    return [shape[:k].numel() for k in range(len(shape) + 1)]
