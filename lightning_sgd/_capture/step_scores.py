"""Score and weight the samples of a step, once its loss is known and checked."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge

from lightning_sgd._capture.batch_rows import UNKNOWN
from lightning_sgd._capture.gradient_probe import GradientProbe
from lightning_sgd._capture.loss_checks import LossChecks, Problem, Verdict
from lightning_sgd._capture.loss_factors import LossFactors
from lightning_sgd._capture.loss_formula import (
    ADDITIONS,
    DIVISIONS,
    Formula,
    Kind,
    Operation,
    Term,
    Weighted,
    evaluate,
    losses_alone,
)
from lightning_sgd._capture.loss_graph import LossGraph
from lightning_sgd._capture.loss_recorder import LOSS_SCORES, LossRecorder, NeedsGraph
from lightning_sgd._capture.output_gradients import OutputGradients
from lightning_sgd._inputs.errors import deliberate
from lightning_sgd.functional.sampling.sample_scores import parameter_gradient_score
from lightning_sgd.functional.sampling.segments import ratio


class StepScores:
    """What is known about the samples of one step. It keeps no graph.

    Attributes:
        scores: Of shape (b,), as far as they are known before the backward pass.
        gradients: Measures the rest.
        error: Of the capture itself, after which scores and weights may be missing.
        fraction: Of the loss that the scores leave out.
        corrections: Of the losses of earlier batches, as in ``LossFactors``.
        contributions: Of each term to the scores, of shape (b, terms), while a later batch may correct them.
        is_own_mean: Whether the scores are each sample's mean, since the factor of the loss cannot be traced.
        has_loss: Whether the step has differentiated or returned a loss.
        token_losses: The loss per token of each sample, if the step trains on a cross-entropy over tokens.
        classified: Labels and predictions, if it has one class per sample.
        has_classes: Whether the step has computed a loss over classes, of any layout.
        num_terms: That depend on the samples.
        reached: Numbers of the loss calls that the loss is computed from.
        reads_graph: Whether the model's outputs were needed.
        was_missed: Whether a call that had only been logged is trained on, and so has no score in closed form.
    """

    def __init__(self, recorder: LossRecorder) -> None:
        may_overflow = recorder.scaler is not None
        self.gradients = OutputGradients(recorder.num_samples, recorder.weights, may_overflow)
        self.scores: Tensor | None = None
        self.token_losses: Tensor | None = None
        self.classified: tuple[Tensor, Tensor | None] | None = None
        self.has_classes = False
        self.problem: Problem | None = None
        self.error: Exception | None = None
        self.fraction = 0.0
        self.num_terms = 0
        self.reached: set[int] = set()
        self.has_loss = False
        self.reads_graph = False
        self.was_missed = False
        self.is_own_mean = False
        self.corrections: dict[int | None, float] = {}
        self.contributions: Tensor | None = None

    @property
    def is_scored(self) -> bool:
        """Whether the samples have scores, or get them in the backward pass."""
        return self.scores is not None or self.gradients.has_scores

    def report(self, problem: Problem | None) -> None:
        """Keep the first problem."""
        self.problem = self.problem or problem


class CheckedLoss:
    """A loss that is about to be differentiated, with its verified terms.

    Args:
        loss: A scalar; in a trial it may have no graph.
        found: Receives the results. In manual optimization, those of several losses add up.
    """

    def __init__(
        self, loss: Tensor, recorder: LossRecorder, checks: LossChecks, found: StepScores
    ) -> None:
        self.loss = loss
        self.recorder = recorder
        self.checks = checks
        self.found = found
        trace = recorder.trace
        self.num_samples = recorder.num_samples
        parts = trace.formula(loss).parts()
        self.parts = parts
        terms = [part for part in parts if isinstance(part, Term)]
        if loss.grad_fn is None:
            # Only the graph shows what a loss consists of.
            if len(terms) != 1 or parts != terms or not terms[0].is_known:
                raise deliberate(NeedsGraph())
            self.verdict = Verdict()
            self.terms = terms
            self.trained = terms
        else:
            layouts = trace.layouts(terms)
            verdict = checks.verdict(loss, parts, layouts, trace)
            self.verdict = verdict
            excluded = {parts[k] for k in verdict.constants | verdict.left_out}
            self.terms = [term for term in terms if term not in excluded]
            self.trained = [term for term in self.terms if term.has_graph]
            for k, choice in verdict.layouts.items():
                term = parts[k]
                if isinstance(term, Term):
                    term.lay_out(layouts[term][choice], self.num_samples)
        if trace.error is not None and self.verdict.problem is Problem.HIDDEN:
            found.error = trace.error
        found.has_loss = True
        found.num_terms += len(self.trained)
        found.reached |= {k for k, term in enumerate(recorder.calls) if term in terms}
        if not found.classified:
            classified = (term.classified for term in self.trained if term.classified)
            found.classified = next(classified, recorder.classified) or recorder.binary
        found.has_classes |= recorder.has_classes
        tokens = next((term for term in self.trained if term.has_positions), None)
        if found.token_losses is None and tokens is not None and tokens.masses is not None:
            found.token_losses = ratio(tokens.sums, tokens.masses)  # type: ignore[arg-type]  # measured with the masses

    def score_by_loss(self) -> None:
        """Give each sample the loss that it would have alone."""
        found = self.found
        verdict = self.verdict
        found.report(verdict.problem)
        # Scores from the other terms alone, such as the positive anchors, would misrank the samples.
        fraction = 1.0 if Problem.UNOWNED in verdict.problems else verdict.fraction
        found.fraction = max(found.fraction, fraction)
        if not self.trained:
            return
        by_sum = self.recorder.score != "loss_per_token" and len(self.trained) == 1
        trace = self.recorder.trace
        history = self.checks.history
        factors = LossFactors(trace, history, self.parts, self.trained, verdict.is_linear, by_sum)
        padded = factors.unpad()
        corrections = factors.alone()
        for key, correction in factors.corrections.items():
            found.corrections[key] = found.corrections.get(key, 1.0) * correction
        found.is_own_mean |= factors.is_own_mean

        left_out = {self.parts[k] for k in verdict.left_out}
        left_out.update(self._report_factors(factors, padded))
        terms = [term for term in self.terms if term not in left_out]
        losses = losses_alone(self.parts, terms, left_out, corrections, by_sum)
        found.contributions = None
        if losses is None:
            return

        is_only_loss = found.scores is None
        if factors.is_open and is_only_loss and self.recorder.only_observes:
            # A term contributes what the losses lack when its factor is zero.
            zero = losses.new_zeros(1)
            without = (corrections | {term: zero} for term in self.trained)
            rests: Any = [losses_alone(self.parts, terms, left_out, x, by_sum) for x in without]
            found.contributions = (losses - torch.stack(rests)).T.detach().float()
        self._add(self._unknown_unless_selected(losses))

    def _report_factors(self, factors: LossFactors, padded: Sequence[Term]) -> Sequence[Term]:
        """Report an untraceable factor or unmasked padding, and return the terms to leave out of the scores."""
        found = self.found
        has_problem = factors.is_untraceable or padded
        # After a divergence the padding is NaN too, so that nothing can be counted.
        if not has_problem or not self.loss.isfinite():
            return ()
        if factors.is_untraceable:
            found.problem = Problem.COUNT
            found.fraction = 1.0
            return ()
        found.report(Problem.PADDED)
        rest = factors.without(padded)
        of_padded = abs(factors.without([]) - rest)
        found.fraction += of_padded / (of_padded + abs(rest) or 1.0)
        return padded if self.recorder.only_observes else ()

    def _unknown_unless_selected(self, losses: Tensor) -> Tensor:
        """If every term selects its elements, a sample without any has no score."""
        masses = [x.masses for x in self.trained if x.is_ragged and x.masses is not None]
        if len(masses) < len(self.trained):
            return losses
        by_sample = torch.cat([each.reshape(len(each), -1) for each in masses], 1)
        return losses.where(by_sample.any(1), UNKNOWN)

    def score_and_weight(self, params: Sequence[Tensor], is_trial: bool) -> None:
        """Prepare a backward pass that weights the samples."""
        found = self.found
        score = self.recorder.score
        found.gradients.detach()
        if score in LOSS_SCORES:
            self.score_by_loss()
        if (
            self.verdict.left_out
            or not self.trained
            or any(x.kind is Kind.RECOMPUTED for x in self.trained)
        ):
            self._by_rows(params, is_trial)
            return
        if not self.verdict.is_linear:
            found.report(Problem.COUPLED)
        self._weight_terms()
        known = [term for term in self.trained if term.score is not None]
        if score == "grad_norm_bound" and (len(self.trained) > 1 or not known):
            self._score_outputs(is_trial)
        elif score not in LOSS_SCORES:
            found.report(Problem.UNSCORED if len(known) < len(self.trained) else None)
            self._score_calls(known, self._factors(known), params)

    def _add(self, scores: Tensor | None) -> None:
        found = self.found
        score = self.recorder.score
        if scores is not None:
            scores = scores.detach().float()
            combine = torch.add if callable(score) or score in LOSS_SCORES else torch.hypot
            found.scores = scores if found.scores is None else combine(found.scores, scores)

    def _factors(self, terms: Sequence[Term]) -> list[Tensor] | None:
        """Return the derivative of a linear loss with respect to each of several terms."""
        if len(terms) < 2 or callable(self.recorder.score) or any(x.value.ndim for x in terms):
            return None
        units = torch.eye(len(terms) + 1, device=terms[0].value.device)
        values = evaluate(self.parts, dict(zip(terms, units, strict=False)))
        return None if values is None else list(values[:-1] - values[-1])

    def _score_calls(
        self, terms: Sequence[Term], factors: Sequence[Tensor] | None, params: Sequence[Tensor]
    ) -> None:
        """Combine the scores that loss calls have measured; gradient norms as if they were orthogonal."""
        scores = [term.score for term in terms if term.score is not None]
        if factors is not None:
            scores = [a * x for a, x in zip(factors, scores, strict=True)]
        if self.recorder.score == "grad_norm" and scores:
            norms = partial(parameter_gradient_score, params=list(params))
            scores = [self.recorder.scaled(norms, sum(scores[1:], scores[0]))]
        for each in scores:
            self._add(each)

    def _score_outputs(self, is_trial: bool) -> None:
        """Measure the real gradients at the outputs of the model."""
        graph = LossGraph(self.loss, self.num_samples)
        verdict = self.verdict
        self.found.reads_graph = True
        edges = graph.outputs
        credited = {term: term.ids for term in self.trained if term.ids is not None}
        can_probe = self.checks.can_probe and self.num_samples > 1
        # A step that sorts its samples may have left them in order when it was checked.
        has_rows = all(map(graph.has_rows, edges)) and self.recorder.trace.owners.inputs_have_rows()
        if can_probe and has_rows and verdict.has_rows is None:
            verdict.has_rows = GradientProbe(graph).keeps_rows(credited, edges)
        owners: list[Tensor | None] = [None] * len(edges)
        if can_probe and not (has_rows and verdict.has_rows):
            owners = GradientProbe(graph).owners(credited, edges)
        pairs = zip(edges, owners, strict=True)
        outputs = [(edge, ids) for edge, ids in pairs if ids is not None or graph.has_rows(edge)]
        self.found.report(Problem.UNSCORED if len(outputs) < len(edges) else None)
        self.found.gradients.score(graph, outputs, is_trial)

    def _weight_terms(self) -> None:
        """Hook the terms that the forward pass has not weighted, and the parameters that scale them."""
        weights = self.recorder.weights
        gradients = self.found.gradients
        # Weighting the denominator of one term would shift its balance with the others.
        undone = Weighted.ELEMENTS_AND_MASSES if len(self.trained) > 1 else None
        terms = [x for x in self.trained if not x.is_known or x.weighted is undone]
        weighted: dict[Formula, Tensor] = {}
        if weights is not None:
            for term in terms:
                weighted[term] = (value := term.weighted_value(weights))[None]
                if term.is_known and term.node is not None:
                    gradients.scale_output(GradientEdge(term.node, 0), ratio(value, term.value))
                elif term.weighted is Weighted.NOTHING:
                    gradients.weight_term(term)
                term.weighted = Weighted.ELEMENTS
        dependent = set[Formula](terms)
        for part in self.parts if terms else ():
            if isinstance(part, Operation) and not dependent.isdisjoint(part.operands):
                dependent.add(part)
                learned = [x for x in part.operands if x.has_graph and x not in dependent]
                if learned and part.name not in ADDITIONS:
                    self._weight_factor(part, learned[0], weighted)

    def _weight_factor(
        self, product: Operation, factor: Formula, weighted: dict[Formula, Tensor]
    ) -> None:
        """Give a learned factor the gradient that it has beside the weighted term."""
        operands = product.operands
        is_product = product.name in ("mul", *DIVISIONS) and len(operands) == 2
        if (
            not is_product
            or product.node is None
            or operands[0].value.shape != operands[1].value.shape
        ):
            self.found.report(Problem.UNWEIGHTED)
        elif weighted:
            position = operands.index(factor)
            other = operands[1 - position]
            value = evaluate(other.parts(), weighted)
            assert value is not None
            self.found.gradients.scale_input(
                product.node, position, ratio(value.view_as(other.value), other.value)
            )

    def _by_rows(self, params: Sequence[Tensor], is_trial: bool) -> None:
        """Weight a loss whose terms are not all known by the rows of the model's outputs."""
        found = self.found
        verdict = self.verdict
        score = self.recorder.score
        calls = {term.node: term for term in self.recorder.calls if term.is_known and term.node}
        graph = LossGraph(self.loss, self.num_samples, calls.keys())
        known = [term for node, term in calls.items() if node in graph.reached]
        found.reached |= {k for k, term in enumerate(self.recorder.calls) if term in known}
        found.reads_graph = True
        is_captured = verdict.problems == [Problem.UNOWNED]  # so the check has looked for coupling
        if verdict.couples is None:
            if is_captured:
                verdict.couples = not verdict.is_linear
            else:
                can_couple = bool(graph.border) and self.checks.can_probe
                verdict.couples = can_couple and graph.couples_samples()
            verdict.has_rows = not graph.border or self.recorder.trace.owners.inputs_have_rows()
        self._report_rows(graph, is_captured=is_captured)
        if score == "grad_norm_bound":
            outputs = [(edge, None) for edge in graph.outputs if graph.has_rows(edge)]
            found.gradients.score(graph, outputs, is_trial)
        if score not in LOSS_SCORES:
            self._score_calls(known, None, params)
        elif found.scores is None:
            for term in known:
                self._add(term.alone())
        found.gradients.weight_rows(graph)

    def _report_rows(self, graph: LossGraph, *, is_captured: bool) -> None:
        """Report why weighting the rows of the outputs is not exact, if it is not."""
        found = self.found
        verdict = self.verdict
        if verdict.couples:
            found.report(Problem.COUPLED)
        # A loss without owners is weighted exactly if it separates the rows, and these are in order.
        is_exact = (is_captured or verdict.problem is Problem.HIDDEN) and verdict.has_rows
        if not is_exact:
            found.report(verdict.problem)
        if not graph.is_complete:
            found.report(verdict.problem or Problem.UNWEIGHTED)
        if graph.has_ambiguous_rows():
            found.report(Problem.AMBIGUOUS)
