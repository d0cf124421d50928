"""Check a captured loss against the step that computed it.

Two identities must hold. The captured terms make up the returned loss, and the rest does not depend on the samples.
Each element belongs to the sample that it is credited to: the terms of one half of the samples send no gradient to the
activations of the other half.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import product
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._capture.gradient_probe import GradientProbe
from lightning_sgd._capture.loss_formula import Formula, Kind, Layout, Term, Weighted, evaluate
from lightning_sgd._capture.loss_graph import LossGraph, was_shaped
from lightning_sgd._capture.owners import SEVERAL, has_strays
from lightning_sgd._capture.step_trace import StepTrace
from lightning_sgd._tensors.samples import has_rows_of

CHECK_EVERY = 256
_CASTS = frozenset({"to", "type", "type_as", "float", "half", "bfloat16", "cuda"})
_NUM_LAYERS = 2
"""Behind a layer, features are mixed and samples are not, which tells their dimensions apart."""


class Problem(Enum):
    """Why a term of the loss has no value for each sample."""

    HIDDEN = (
        "is reduced where its samples cannot be seen, as in a compiled graph, a custom autograd function or the norm "
        "of a batch. If it is compiled, drop `fullgraph=True` or move the loss out"
    )
    COUPLED = "has elements that cannot be traced to a single sample, as with MixUp or statistics of the batch"
    UNOWNED = "has elements that cannot be traced to any sample, as with targets that the step writes into zeros"
    UNASSIGNED = "has no target from the batch, and no dimension for its samples"
    AMBIGUOUS = (
        "has no target from the batch, and its shape fits the samples in several ways. If another size equals the "
        "batch size, change the batch size"
    )
    MISMATCH = "differs from the sum of its captured elements"
    UNWEIGHTED = "has no row for each sample, or is combined with a parameter after its reduction"
    UNSCORED = "has no score of the chosen kind. Use score='loss'"
    COUNT = "is scaled by an untraced number that changes with the batch"
    UNTRACED = "had a new term in a block of the model that was not traced. All blocks are traced from now on"
    PADDED = "counts the padding that longer samples cause. If you can, mask it"

    @property
    def explanation(self) -> str:
        """The reason and the remedy, without the last period."""
        if self is Problem.UNTRACED:  # needs none
            return str(self.value)
        return f"{self.value}. To state one loss per sample, return `lightning_sgd.priority_mean(losses)`"


@dataclass
class Verdict:
    """What holds for the losses of one structure. Parts are named by their position in the formula.

    Attributes:
        layouts: For terms without traced owners, the number of the layout that was verified.
        constants: Terms that do not depend on the samples.
        left_out: Parts that do, but have no value for each sample.
        problems: Why not, in the order in which they were found.
        fraction: Of the loss that is left out.
        is_linear: Whether the loss is a weighted sum of its terms.
        has_rows: Whether each output of the model has one row per sample; ``None`` until that is needed.
        couples: Whether a loss that was not captured couples samples; ``None`` until that is needed.
    """

    layouts: dict[int, int] = field(default_factory=dict)
    constants: set[int] = field(default_factory=set)
    left_out: set[int] = field(default_factory=set)
    problems: list[Problem] = field(default_factory=list)
    fraction: float = 0.0
    is_linear: bool = True
    has_rows: bool | None = None
    couples: bool | None = None

    @property
    def problem(self) -> Problem | None:
        """The first problem."""
        return next(iter(self.problems), None)

    def leave_out(self, positions: Sequence[int], problem: Problem) -> None:
        """Exclude parts from the scores."""
        self.left_out.update(positions)
        if positions and problem not in self.problems:
            self.problems.append(problem)


class LossChecks:
    """The verdicts of a run. A loss is checked in the first two steps, at intervals, and when its structure changes.

    Args:
        accepts_pairs: Whether a sample's loss may have the other samples as negatives, as a contrastive one does.

    Attributes:
        can_probe: False for a sharded model, whose saved weights are freed after the forward pass.
        history: Of the factors and the padding of the loss; plain values, for a checkpoint.
    """

    def __init__(self, *, accepts_pairs: bool = False) -> None:
        self.can_probe = True
        self._accepts_pairs = accepts_pairs
        self._period = -1
        self._verdicts: dict[Hashable, Verdict] = {}
        self.history: dict[str, Any] = {}

    def begin_step(self, step: int) -> bool:
        """Return whether a check is due. Layers that start at zero hide gradients in the first step."""
        if (period := step and 1 + step // CHECK_EVERY) != self._period:
            self._period = period
            self._verdicts = {}
        return not self._verdicts

    def forget(self) -> None:
        """Make a check due in the next step."""
        self._verdicts = {}

    def verdict(
        self,
        loss: Tensor,
        parts: Sequence[Formula],
        layouts: Mapping[Term, Sequence[Layout]],
        trace: StepTrace,
    ) -> Verdict:
        """Return the verdict on a loss. Only a check waits for the device."""
        num_samples = trace.num_samples
        lookups = trace.lookups
        key = (
            num_samples == 1,
            frozenset(trace.names),
            *(_structure(part, layouts, num_samples) for part in parts),
        )
        if key in self._verdicts:
            return self._verdicts[key]
        graph = LossGraph(loss, num_samples)
        probes = []
        if self.can_probe and num_samples > 1:
            probes.append(GradientProbe(graph, lookups))
            if self._accepts_pairs:
                probes.append(GradientProbe(graph, lookups, skips_negatives=True))
        with torch.no_grad():
            is_finite = bool(loss.isfinite().all())  # or the values say nothing
            verdict = _Check(loss, parts, layouts, graph, probes, trace.batch).run(is_finite)
        return self._verdicts.setdefault(key, verdict) if is_finite else verdict


def _structure(
    part: Formula, layouts: Mapping[Term, Sequence[Layout]], num_samples: int
) -> Hashable:
    if not isinstance(part, Term):
        # A weight of 0, as at the start of a ramp, hides what a term is like.
        has_zero = any(type(x) in (int, float) and x == 0 for x in getattr(part, "arguments", ()))
        return type(part), getattr(part, "name", ""), part.has_graph, has_zero
    choices = tuple((each.dim, each.source) for each in layouts.get(part, ()))
    is_on_host = part.traced is not None and part.traced.is_cpu
    problem = _problem_of_owners(part, num_samples) if is_on_host else None
    return len(part.shape), part.traced is None, problem, part.has_graph, choices


def _problem_of_owners(term: Term, num_samples: int) -> Problem | None:
    traced = term.traced
    if traced is None or not (traced < 0).any():
        return None
    if SEVERAL in traced:
        return Problem.COUPLED
    if has_strays(traced, term.shape, num_samples, term.is_selected):
        return Problem.UNOWNED
    return None


class _Check:
    def __init__(
        self,
        loss: Tensor,
        parts: Sequence[Formula],
        layouts: Mapping[Term, Sequence[Layout]],
        graph: LossGraph,
        probes: Sequence[GradientProbe],
        batch: Any,
    ) -> None:
        self.loss = loss.detach()
        self.parts = parts
        self.layouts = layouts
        self.graph = graph
        self.probes = probes
        self.batch = batch
        self.terms = {part: k for k, part in enumerate(parts) if isinstance(part, Term)}
        self.verdict = Verdict()
        self.credited: dict[Term, Tensor] = {}
        self.unowned: list[Term] = []  # those with a graph

    def run(self, checks_values: bool) -> Verdict:
        verdict = self.verdict
        data = self.graph.data
        unknown = {k: part for k, part in enumerate(self.parts) if type(part) is Formula}
        verdict.leave_out([k for k, part in unknown.items() if part.node in data], Problem.HIDDEN)
        verdict.leave_out([k for k, part in unknown.items() if part.is_data], Problem.COUPLED)
        self._check_traced()
        untraced = [term for term in self.terms if term.traced is None and term.has_graph]
        for term in untraced:
            if term.node in data:
                self._choose_layout(term)
            elif term.is_known:  # the forward pass has taken a penalty's rows for samples
                self._leave_out([term], Problem.AMBIGUOUS)
            else:
                verdict.constants.add(self.terms[term])
        self._lay_out_counts()
        verdict.fraction = float(bool(verdict.left_out))
        if checks_values:
            self._check_values()
        return verdict

    def _leave_out(self, terms: Sequence[Term], problem: Problem) -> None:
        self.verdict.leave_out([self.terms[term] for term in terms], problem)
        self.credited = {term: ids for term, ids in self.credited.items() if term not in terms}

    def _separates(
        self, credited: Mapping[Term, Tensor], num_layers: float, probe: int = 0
    ) -> bool:
        """Run one of the probes; the second, if there is one, skips in-batch negatives."""
        probed = {term: ids for term, ids in credited.items() if term.kind is not Kind.STATED}
        return not self.probes or self.probes[probe].separates(probed, num_layers)

    def _check_traced(self) -> None:
        for term in self.terms:
            if term.traced is not None and term.ids is not None:
                if problem := _problem_of_owners(term, self.graph.num_samples):
                    self._leave_out([term], problem)
                if term.has_graph and problem is None:
                    self.credited[term] = term.ids
                elif term.has_graph and problem is Problem.UNOWNED:
                    self.unowned.append(term)
                    # Elements that share no output couple no samples, whoever owns them.
                    if not self._separates({term: term.ids}, 0):
                        self._leave_out([term], Problem.COUPLED)
        if not self._separates(self.credited, 0):
            each = [
                term for term, ids in self.credited.items() if not self._separates({term: ids}, 0)
            ]
            self._leave_out(each or list(self.credited), Problem.COUPLED)

    def _choose_layout(self, term: Term) -> None:
        """Keep the one layout under which the term and those before it separate the samples."""
        layouts = self.layouts[term]
        distinct: dict[int, Tensor] = {}
        for k, layout in enumerate(layouts):
            ids = term.ids_for(layout)
            if not any(_equal(ids, other) for other in distinct.values()):
                distinct[k] = ids
        # Other terms may share activations with this one anywhere in the model.
        depth = math.inf if self.credited else _NUM_LAYERS
        # A dimension that is merely a multiple of the batch size is a last resort.
        multiples = [k for k in distinct if layouts[k].source in ("blocks", "cycles")]
        groups = [k for k in distinct if k not in multiples], multiples
        for probe, group in product(range(len(self.probes) or 1), groups):
            valid = [
                k
                for k in group
                if self._separates(self.credited | {term: distinct[k]}, depth, probe)
            ]
            if valid:
                break
        if len(valid) > 1:  # as for flattened tokens whose targets have no trace
            valid = [k for k in valid if self._shows(term, layouts[k])] or [
                k
                for k in valid
                if self._separates(self.credited | {term: distinct[k]}, math.inf, probe)
            ]
        if len(valid) != 1:
            has_rows = term.shape[:1] == (self.graph.num_samples,)
            problem = Problem.COUPLED if has_rows else Problem.UNASSIGNED
            self._leave_out([term], Problem.AMBIGUOUS if valid else problem)
        elif term.ids is not None and not _equal(term.ids, distinct[valid[0]]):
            self._leave_out([term], Problem.AMBIGUOUS)  # the forward pass has assumed other rows
        else:
            self.verdict.layouts[self.terms[term]] = valid[0]
            self.credited[term] = distinct[valid[0]]

    def _shows(self, term: Term, layout: Layout) -> bool:
        """Return whether the shape before flattening, or the values of the targets, single out a layout."""
        num = self.graph.num_samples
        is_blocks = layout.source == "blocks"
        if len(term.shape) != 1 or layout.source not in ("blocks", "cycles"):
            return False
        length = term.shape[0] // num
        shape = (num, length) if is_blocks else (length, num)
        if length != num and any(was_shaped(self.graph, x, shape) for x, _ in term.edges):
            return True
        rows = None if term.target is None else term.target.view(shape)
        return rows is not None and has_rows_of(rows if is_blocks else rows.T, self.batch)

    def _lay_out_counts(self) -> None:
        """Give a count that the model made, as of confident predictions, the layout of the loss that it masks."""
        layouts = self.verdict.layouts
        for term, position in self.terms.items():
            if term.traced is None and not term.has_graph:
                masked = [ids for other, ids in self.credited.items() if other.shape == term.shape]
                choices = enumerate(map(term.ids_for, self.layouts[term]))
                same = [k for k, ids in choices if any(_equal(ids, each) for each in masked)]
                if same:
                    layouts[position] = same[0]
                else:
                    self._leave_out([term], Problem.COUPLED)

    def _check_values(self) -> None:
        verdict = self.verdict
        parts = self.parts
        self._leave_out([term for term in self.credited if not _adds_up(term)], Problem.MISMATCH)
        # Double precision shows the curvature of a small term, unless the formula converts its values.
        is_exact = _CASTS.isdisjoint(getattr(each, "name", "") for each in parts)
        is_exact &= self.loss.device.type != "mps"
        dtype = torch.float64 if is_exact else torch.promote_types(self.loss.dtype, torch.float32)
        values = self._evaluate_variants(dtype)
        if values is None:
            self._leave_out(list(self.credited), Problem.HIDDEN)
            verdict.fraction = 1.0
            verdict.problems = verdict.problems or [Problem.HIDDEN]
            return
        whole, kept, *corners = values.tolist()
        scale = max(abs(each) for each in (whole, *corners))
        if abs(whole - float(self.loss)) > _tolerance(parts) * scale:
            self._leave_out(list(self.credited), Problem.MISMATCH)
            kept = math.nan
        left_out = abs(whole - kept)
        rest = left_out / ((left_out + abs(kept)) or 1.0)
        verdict.fraction = rest if math.isfinite(rest) else 1.0
        curvature = abs(whole - corners[0] - corners[1] + corners[2])
        tolerance = 1e-11 if is_exact else 1e-5
        verdict.is_linear = curvature <= tolerance * scale

    def _evaluate_variants(self, dtype: torch.dtype) -> Tensor | None:
        """Return five values of the loss; ``None`` if its formula cannot be evaluated.

        The first is that of the batch, and the second lacks what is left out. A linear function maps the first and
        the last three to a parallelogram.
        """
        leaves: dict[Formula, Tensor] = {}
        for k in self.verdict.left_out:
            part = self.parts[k]
            leaves[part] = torch.stack([x * part.value.to(dtype) for x in (1, 0, 1, 1, 1)])
        varied = [*self.credited, *self.unowned]
        if not varied:
            return None
        for k, term in enumerate(varied):
            value = term.value.to(dtype)
            other = 0.3 + 1 / (k + 2)
            if_kept = 1 if term in self.credited else 0
            factors = 1, if_kept, 2, 1 + other, 2 + other
            leaves[term] = torch.stack([x * value for x in factors])
        try:
            return evaluate(self.parts, leaves)
        except RuntimeError:  # an operation that `vmap` does not support
            return None


def _equal(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and torch.equal(one.cpu(), other.cpu())


def _tolerance(parts: Sequence[Formula]) -> float:
    dtypes = {each.value.dtype for each in parts if each.value.is_floating_point()}
    return max([1e-3] + [8 * torch.finfo(dtype).eps for dtype in dtypes])


def _adds_up(term: Term) -> bool:
    """Return whether the samples' sums and masses give the value that the step computed."""
    if term.sums is None or term.weighted is not Weighted.NOTHING:
        return True
    total = term.sums.sum(0)
    scale = term.sums.abs().sum(0)
    if not term.is_sum:
        mass = len(term.sums) if term.masses is None else term.masses.sum(0)
        total = total / mass
        scale = scale / mass
    # Elements of half precision are rounded before they are summed here, and may not be by a fused loss.
    return not bool(((total - term.value.reshape(total.shape)).abs() > 0.03 * scale + 1e-6).any())
