"""Evaluate the untraced numbers of a loss, and its padded terms, for each sample alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.sampling import _batch_factors as factors
from lightning_sgd.functional.sampling._batch_factors import Count, Counts, Factor
from lightning_sgd.sampling._loss_formula import DIVISIONS, Formula, Operation, Term, evaluate
from lightning_sgd.sampling._step_trace import StepTrace

_PRODUCTS = DIVISIONS | {"mul", "imul", "rmul", "multiply"}


class LossFactors:
    """Applies what a run has learned about its loss to one step, and tests it there.

    Args:
        trace: Of the step.
        history: Of the run, updated in place.
        parts: Of the loss.
        trained: Its verified terms that have gradients.
        is_linear: Whether it is a weighted sum of them.
        by_sum: Whether a single term is not to be divided by a sample's number of positions.

    Attributes:
        correction: What the scores of earlier batches must be multiplied by; NaN if they are void.
        is_untraceable: Whether a factor follows the batch in an unknown way.
        is_own_mean: Whether the only term was replaced by its mean over each sample's targets for that reason.
    """

    def __init__(
        self,
        trace: StepTrace,
        history: dict[str, Any],
        parts: Sequence[Formula],
        trained: Sequence[Term],
        is_linear: bool,
        by_sum: bool,
    ) -> None:
        self.trace, self.history, self.num_samples = trace, history, trace.num_samples
        self.parts, self.trained, self.is_linear = parts, trained, is_linear
        self.by_sum = by_sum and len(trained) == 1
        self.correction, self.is_untraceable, self.is_own_mean = 1.0, False, False

    def unpad(self) -> bool:
        """Set ``unpadded`` of the terms, and return whether padding adds nothing to any of them."""
        is_masked, lengths = True, self.trace.lengths
        for k, term in enumerate(self.trained if lengths else ()):
            counted = term.counted
            if counted is None or counted.sums is None or counted.masses is None or term.is_ragged:
                continue
            targets, sizes = torch.stack([counted.sums, counted.masses]).cpu() * term.span
            if not sizes.min() == sizes.max() > 1:
                continue
            state = self.history.setdefault(f"term {k} of {len(self.trained)}", {})
            found = factors.unpadded_fractions(targets, int(sizes[0]), lengths, state)
            is_masked &= found is not None
            if isinstance(found, float):
                state["was_ignored"] = True
            elif found is not None:
                term.unpadded = upload(found, counted.sums.device)
            matters = found is None or (term.is_uniform and not term.is_sum)
            if matters and not isinstance(found, float) and state.pop("was_ignored", False):
                self.correction = math.nan
        return is_masked

    def alone(self) -> dict[Formula, Tensor]:
        """Return what each product with an untraced number must be multiplied by for a sample alone."""
        traced: set[Formula] = set()
        for part in self.parts:
            if isinstance(part, Term) or not traced.isdisjoint(getattr(part, "operands", ())):
                traced.add(part)
        operations = [each for each in self.parts if isinstance(each, Operation)]
        numbers = {each: found[0] for each in operations if (found := _numbers_in(each, traced))}
        forms = self.history.setdefault("forms", {})
        states = forms.setdefault(" ".join(each.name for each in numbers), {})
        sums = set[Formula](term for term in self.trained if term.is_sum)  # not divided by a count
        corrections: dict[Formula, Tensor] = {}
        for part in operations:
            is_sum = not sums.isdisjoint(part.operands)
            is_divided = part.name in DIVISIONS and part.operands[-1] in traced - sums
            if part in numbers:
                key = f"{part.name} {is_sum} {list(numbers).index(part)}"
                correction = self._correction(part, numbers[part], is_sum, states, key)
                corrections |= {} if correction is None else {part: correction}
                is_divided = correction is not None and states[key]["hypothesis"][0] != "*"
            sums |= {part} if is_sum and not is_divided else set()
        return corrections

    def _correction(
        self,
        part: Operation,
        number: Formula | float,
        is_sum: bool,
        states: dict[str, Any],
        key: str,
    ) -> Tensor | None:
        is_division, forms = part.name in DIVISIONS, self.history["forms"]
        real, value = self._values(number, -1 if is_division else 1)
        if not math.isfinite(real * value) or (key not in states and self.num_samples == 1):
            return None
        inner = set(part.parts())
        terms = [term for term in self.trained if term in inner]
        counts, is_whole = self._counts(terms), len(terms) == len(self.trained)
        sizes = [x.shape[:k].numel() for x in terms[:is_sum] for k in range(len(x.shape) + 1)]
        guess = partial(factors.first_hypothesis, value, counts, sizes, is_division, is_whole)
        if key not in states:  # a factor keeps its history when the loss gains a term
            known = (
                x
                for each in forms.values()
                for k, x in each.items()
                if k.split()[:2] == key.split()[:2]
            )
            same = (x for x in known if Factor(**x).is_continued_by(value, counts))
            states[key] = next(same, None) or vars(Factor.first(value, counts, guess()))
        factor = Factor(**states[key])
        correction = factor.observe(value, counts, guess, is_sum and is_division)
        states[key], is_lost = vars(factor), factor.hypothesis == factors.UNTRACEABLE
        if is_lost and not is_sum and len(self.trained) > 1:
            return None  # an adaptive weight between means
        if correction != 1:
            is_scale = is_whole and self.is_linear and len(forms) == 1 and _scales(part, self.parts)
            self.correction *= correction if is_scale else math.nan
        by_element = self.by_sum and any(x.has_positions or x.is_ragged for x in terms)
        own = factor.alone(value, counts, by_element)
        if is_lost and len(self.trained) == 1:
            targets = counts[factors.TARGETS]() if is_sum and not by_element else None
            own, self.is_own_mean = 1.0 if targets is None else 1 / targets.alone.clamp(min=1), True
        self.is_untraceable |= own is None
        if own is None or (not isinstance(own, Tensor) and own == real):
            return None
        return torch.as_tensor(own / real, device="cpu").expand(self.num_samples)

    def _values(self, number: Formula | float, power: int) -> tuple[float, float]:
        """Return a factor as it is, and as it would be if all ranks had this batch; NaN for 0."""
        real = value = float(number.value if isinstance(number, Formula) else number)
        reads = (x for read, x in self.trace.reads if read == real)
        source = number if isinstance(number, Formula) else next(reads, None)
        leaves = [x for x in source.parts() if not isinstance(x, Operation)] if source else []
        if source and all(type(x) is Formula for x in leaves) and source not in leaves:
            local = evaluate(source.parts(), {x: x.value[None].float() for x in leaves})
            value = real if local is None else float(local)
        return (real or math.nan) ** power, (value or math.nan) ** power

    def _counts(self, terms: Sequence[Term]) -> Counts:
        num, reads = self.num_samples, self.trace.reads
        found: dict[str, Callable[[], Count | None]] = {
            factors.SAMPLES: lambda: Count(num, torch.ones(num, device="cpu")),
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
                count.lay_out_like(terms, self.num_samples)
            if any(x.sums is None for x in counts) or any(x.is_data for x in parts):
                return None
            found.append(evaluate(parts, {each: each.alone() for each in counts}))
        known = [each.cpu() for each in found if each is not None]
        is_known = known and len(known) == len(found)
        return Count(sum(x for x, _ in reads), torch.stack(known).sum(0)) if is_known else None


def _numbers_in(part: Operation, traced: set[Formula]) -> list[Formula | float]:
    """Return the scalar without a trace by which an operation multiplies or divides terms."""
    if part.name not in _PRODUCTS or part not in traced:
        return []
    others = part.arguments[part.name in DIVISIONS : 2]
    return [
        x
        for x in others
        if isinstance(x, (int, float))
        or (isinstance(x, Formula) and x not in traced and x.value.numel() == 1 and not x.has_graph)
    ]


def _elements(terms: Sequence[Term], only_targets: bool, divisor: int) -> Count | None:
    counted = [(term, term.counted) for term in terms]
    sums = [x.sums if only_targets else x.masses for _, x in counted if x is not None]
    known = [each for each in sums if each is not None]
    if not known or len(known) < len(terms):
        return None
    own = [x if only_targets else x * term.unpadded for x, term in zip(known, terms, strict=True)]
    both = torch.stack([torch.stack(known).sum(0), torch.stack(own).sum(0)]).cpu().double()
    return Count(float(both[0].sum()) / divisor, both[1])


def _scales(part: Formula, parts: Sequence[Formula]) -> bool:
    """Return whether a loss without its penalties is 0 if a part of it is."""
    zeros = {each for each in parts if each.has_graph}
    rest = evaluate(parts, {part: torch.zeros_like(part.value)[None]}, zeros)
    return rest is not None and not rest.any()
