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

    Attributes:
        correction: What the scores of earlier batches must be multiplied by; NaN if they are void.
        is_untraceable: Whether a factor follows the batch in an unknown way.
        is_own_mean: Whether the only term was replaced by its mean over each sample's targets for that reason.
    """

    def __init__(self, trace: StepTrace, history: dict[str, Any]) -> None:
        self.trace, self.history, self.num_samples = trace, history, trace.num_samples
        self.correction, self.is_untraceable, self.is_own_mean = 1.0, False, False

    def unpad(self, terms: Sequence[Term]) -> list[Term]:
        """Set ``unpadded`` of the terms, and return those to which the padding adds."""
        padded = []
        for k, term in enumerate(terms if self.trace.lengths else ()):
            counted = term.counted
            if counted is None or counted.sums is None or counted.masses is None or term.is_ragged:
                continue
            targets, sizes = torch.stack([counted.sums, counted.masses]).cpu() * term.span
            if sizes.min() == sizes.max() > 1:
                state = self.history.setdefault(f"term {k} of {len(terms)}", {})
                found = factors.unpadded_fractions(
                    targets, int(sizes[0]), self.trace.lengths, state
                )
                padded += [term] if found is None else []
                if isinstance(found, Tensor):
                    term.unpadded = upload(found, counted.sums.device)
                is_used = found is None or (term.is_uniform and not term.is_sum)
                if isinstance(found, float):
                    state["was_ignored"] = True
                elif is_used and state.pop("was_ignored", False):
                    self.correction = math.nan
        return padded

    def alone(
        self, parts: Sequence[Formula], trained: Sequence[Term], is_linear: bool, by_sum: bool
    ) -> dict[Formula, Tensor]:
        """Return what each product must be multiplied by for a sample alone; ``by_sum`` drops counts of positions."""
        traced: set[Formula] = set()
        for part in parts:
            if isinstance(part, Term) or not traced.isdisjoint(getattr(part, "operands", ())):
                traced.add(part)
        numbers = {part: found for part in parts if (found := _number_in(part, traced))}
        form = " ".join(part.name for part in numbers if isinstance(part, Operation))
        forms, corrections = self.history.setdefault("forms", {}), dict[Formula, Tensor]()
        states = forms.setdefault(form, {})
        sums: set[Formula] = {term for term in trained if term.is_sum}  # that no count has divided
        for part in (each for each in parts if isinstance(each, Operation)):
            is_sum, is_division = not sums.isdisjoint(part.operands), part.name in DIVISIONS
            sums |= (
                {part}
                if is_sum and not (is_division and part.operands[-1] in traced - sums)
                else set()
            )
            if part not in numbers:
                continue
            key = f"{list(numbers).index(part)} {is_sum}"
            real, value = self._values(numbers[part][0], -1 if is_division else 1)
            if not math.isfinite(real * value) or (key not in states and self.num_samples == 1):
                continue
            terms = [term for term in trained if term in part.parts()]
            counts, is_whole = self._counts(terms), len(terms) == len(trained)
            shape = terms[0].shape if terms else ()
            sizes = [math.prod(shape[:k]) for k in range(len(shape) + 1)] if is_sum else []
            guess = partial(factors.first_hypothesis, value, counts, sizes, is_division, is_whole)
            factor = (
                Factor(**states[key]) if key in states else Factor.first(value, counts, guess())
            )
            correction = factor.observe(value, counts, guess, is_sum and is_division)
            states[key], is_lost = vars(factor), factor.hypothesis == factors.UNTRACEABLE
            if is_lost and not is_sum and len(trained) > 1:
                continue  # an adaptive weight between means
            if correction != 1:
                is_scale = is_whole and is_linear and len(forms) == 1 and _scales(part, parts)
                self.correction *= correction if is_scale else math.nan
            own: Tensor | float = value
            targets = counts[factors.TARGETS]() if is_lost and is_sum else None
            by_element = by_sum and any(x.has_positions or x.is_ragged for x in terms)
            if is_lost and len(trained) == 1 and (targets or not is_sum):
                own = 1.0 if targets is None or by_element else 1 / targets.alone.clamp(min=1)
                self.is_own_mean = True
            elif is_lost or not factor.holds(value, counts):
                self.is_untraceable = True
            else:
                own = factor.alone(value, counts, by_element)
            if isinstance(own, Tensor) or own != real:
                corrections[part] = torch.as_tensor(own / real).expand(self.num_samples)
            sums -= {part} if is_lost or factor.hypothesis[0] == "/" else set()
        return corrections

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


def _number_in(part: Formula, traced: set[Formula]) -> list[Formula | float]:
    """Return the scalar without a trace by which an operation multiplies or divides terms."""
    if not isinstance(part, Operation) or part.name not in _PRODUCTS or part not in traced:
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
