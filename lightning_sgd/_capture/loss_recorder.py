"""Capture the terms of a training step's loss, weight them by sample, and measure scores."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from lightning_sgd._capture import torch_internals as internals
from lightning_sgd._capture.batch_rows import UNKNOWN, BatchRows
from lightning_sgd._capture.batch_statistics import WeightedStatistics
from lightning_sgd._capture.loss_formula import Denominator, Kind, Term, Weighted
from lightning_sgd._capture.loss_graph import is_of_parameters
from lightning_sgd._capture.owners import SEVERAL, TensorTable, has_strays, sole_owner
from lightning_sgd._capture.step_trace import StepTrace, edges_of, is_plain
from lightning_sgd._inputs.errors import deliberate, foreign_code, is_internal
from lightning_sgd._inputs.validation import expect
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.sampling.loss_elements import (
    OVER_CLASSES,
    REDUCED_DIMS,
    RowLoss,
    counted_elements,
    elements_of,
    has_class_targets,
    has_masses,
    reduction_of,
)
from lightning_sgd.functional.sampling.sample_losses import (
    RULES,
    LossFunction,
    bound,
    classes_of,
    plain_cross_entropy,
    sample_scores,
)
from lightning_sgd.functional.sampling.sample_scores import (
    last_layer_score,
    output_gradient_score,
    with_loss_scale,
)

ScoreName: TypeAlias = Literal[
    "grad_norm_bound", "last_layer", "loss", "grad_norm", "rho", "loss_per_token"
]
ScoreFunction: TypeAlias = Callable[[Any, Tensor], Tensor]

LOSS_SCORES = ("loss", "rho", "loss_per_token")
OTHER_CLASSES = -2
"""In place of a label: the loss is over classes, but not over one per sample, as for tokens or soft labels."""
_TOTALS = frozenset({torch.sum, torch.mean, Tensor.sum, Tensor.mean})
_ARITHMETIC = frozenset(
    getattr(Tensor, form.format(name))
    for name in ("add", "sub", "mul", "truediv")
    for form in ("__{}__", "__r{}__", "__i{}__")
) | {getattr(Tensor, name + end) for name in ("add", "sub", "mul", "div") for end in ("", "_")}
_COMPILED_LOSS = (
    "The samples of the loss are weighted outside of compiled code. Compute the loss outside of the compiled model, or "
    "compile with fullgraph=False."
)

_LINEAR_CROSS_ENTROPY = getattr(functional, "linear_cross_entropy", None)
"""The last layer and the loss in one call; ``None`` in a torch without it."""

_THRESHOLDS: dict[Any, float] = {
    functional.binary_cross_entropy: 0.5,
    functional.binary_cross_entropy_with_logits: 0.0,
}


class NeedsGraph(Exception):  # noqa: N818  # a signal, not an error
    """Raised where a score needs gradients that are switched off."""


class LossRecorder:
    """Record the forward pass of one training step.

    Calls of the functions in ``RULES`` and of :func:`stated_mean` are weighted and scored as they happen, so that the
    step sees a weighted loss. Any other sum or mean becomes a term that the backward pass weights.

    Args:
        num_samples: Rows of the batch [b].
        score: What to measure; ``rho`` is the loss here, the table is subtracted elsewhere.
        weights: Of the samples, of shape (b,), float32; ``None`` leaves the step bitwise identical.
        logged: Numbers of the loss calls, in the order of the step, that only go to a log: they get no weights.
        only_observes: No step of the run has weights, so nothing is assumed before it is checked.
        watches_hooks: Set ``has_hidden_hooks``, for a torch whose graph does not show them.

    Attributes:
        has_hidden_hooks: Whether the step has hooks of its own on saved tensors, which a gradient probe would run.
        has_classes: Whether the step has computed a loss over classes.
        num_losses: Calls of torch's loss functions so far.
    """

    def __init__(
        self,
        num_samples: int,
        score: ScoreName | ScoreFunction,
        weights: Tensor | None = None,
        batch: Any = None,
        rows: BatchRows | None = None,
        logged: AbstractSet[int] = frozenset(),
        scaler: torch.amp.GradScaler | None = None,
        only_observes: bool = False,
        watches_hooks: bool = False,
    ) -> None:
        self.num_samples = num_samples
        self.score = score
        self.weights = weights
        self.batch = batch
        self.logged = logged
        self.scaler = scaler
        self.only_observes = only_observes
        self._watches_hooks = watches_hooks
        self.has_hidden_hooks = False
        self.has_classes = False
        self.num_losses = 0
        self._weighted = Weighted.NOTHING if weights is None else Weighted.ELEMENTS
        self.trace = StepTrace(batch, rows or BatchRows(num_samples))
        self.calls: list[Term] = []
        self.classified: tuple[Tensor, Tensor | None] | None = None
        """Labels and predictions of the first unreduced loss with one class per sample."""
        self.binary: tuple[Tensor, Tensor | None] | None = None
        """The same of the first binary cross-entropy, if it only observes."""
        self._unreduced: TensorTable[tuple[Callable[[], Tensor], Tensor]] = TensorTable()
        self._linear: tuple[Tensor, Tensor, bool] | None = None

    def note_hooks(self) -> None:
        """Look for hooks on the tensors that the current call saves."""
        if self._watches_hooks and internals.is_packed_by_user():
            self.has_hidden_hooks = True

    def note_linear(self, args: Sequence[Any], kwargs: Mapping[str, Any], outputs: Tensor) -> None:
        """Remember a call of ``linear``, which may turn out to be the last layer."""
        has_bias = (args[2] if len(args) > 2 else kwargs.get("bias")) is not None
        self._linear = args[0], outputs, has_bias

    def call(
        self, function: LossFunction, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Tensor:
        """Compute one of torch's loss functions, with weights where its samples are known."""
        self.num_losses += 1
        tensors = [each for each in (*args, *kwargs.values()) if isinstance(each, Tensor)]
        if not _may_be_trained(tensors):
            return function(*args, **kwargs)
        self.has_classes |= function in OVER_CLASSES and torch.is_grad_enabled()
        if self.trace.formulas.among(args[:2]):  # compares values of the batch
            return self.trace.call(function, args, kwargs)  # type: ignore[no-any-return]  # a tensor
        if function in _THRESHOLDS and self.only_observes and self.binary is None:
            self.binary = self._binary(args[0].detach(), args[1], _THRESHOLDS[function])
        dim = REDUCED_DIMS[function]
        operands = tensors if dim is None else args
        if reduction_of(kwargs) == "none":
            return self._unreduced_call(function, args, kwargs, operands)
        if function in RULES:
            shape = _shape_of_elements(args, dim)
            ids = self._owners_of_loss(function, args, operands, shape)
            if self._weights_at_once(args, kwargs, shape, ids):
                return self._known_call(function, args, kwargs, shape, ids)
        return self._other_call(function, args, kwargs, operands)

    def note_chunked(
        self,
        function: LossFunction,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        result: Tensor,
    ) -> None:
        """Note a call of ``linear_cross_entropy`` that has computed its logits in chunks, out of sight.

        A reduced loss is computed once more for its elements, in the same chunks and without a graph.
        """
        features, _, target = args
        if not (_may_be_trained([*args, result]) and torch.is_grad_enabled() and target.ndim):
            return
        self.has_classes = True
        # As far as the bookkeeping goes, it is a cross-entropy with the features in place of the logits.
        entropy = functional.cross_entropy
        operands = features, target
        ignored = -100 if kwargs["ignore_index"] is None else kwargs["ignore_index"]
        settings = {
            "weight": kwargs["weight"],
            "ignore_index": ignored,
            "reduction": kwargs["reduction"],
        }
        ids = self.trace.owners_of_loss(operands, features.shape[:1], 1)
        labels = self._classified(entropy, operands, ids)
        classified = None if labels is None else (labels[0], None)
        if kwargs["reduction"] == "none":
            self._note_unreduced(entropy, operands, settings, operands, result)
            self.classified = self.classified or classified
            return
        if self.trace.is_of_one_sample(ids):
            self.trace.owners.assign(result, ids if ids is None else ids.amin())
            return
        with torch.no_grad():
            unreduced = function(*args, **{**kwargs, "reduction": "none"})
        elements, mass = elements_of(entropy, operands, settings, unreduced)
        term = self._add_call(entropy, operands, settings, result, elements, ids, mass)
        term.classified = classified
        self.calls.append(term)

    def mean(self, losses: Tensor, outputs: Tensor | None) -> Tensor:
        """Compute :func:`stated_mean` within a training step."""
        expect(
            losses.shape == (self.num_samples,),
            "losses",
            f"of shape ({self.num_samples},), one for each sample",
            tuple(losses.shape),
            "Take the mean over the other dimensions first.",
        )
        ids = self.trace.owners.ids(losses)
        rows = self.trace.owners.rows
        ids = rows if ids is None else ids.where(ids >= 0, upload(rows, ids.device))
        order = None if self.trace.owners.are_rows(ids) else upload(ids, losses.device)
        weighted = losses
        if self.weights is not None:
            weights = upload(self.weights, losses.device)
            if order is not None:
                weights = weights[order]
            weighted = weights * losses
        result = weighted.mean()
        term = self.trace.add_term(result, losses, ids, 1.0)
        term.edges = edges_of([losses])
        term.kind = Kind.STATED
        term.weighted = self._weighted
        norms, outputs = self._unreduced.get(losses) or (None, outputs)
        term.score = self._stated_score(losses, outputs, norms)
        if term.score is not None and order is not None:
            term.score = term.score[order.argsort()]  # back in the order of the samples
        self.calls.append(term)
        return result

    def failures(self) -> Tensor | None:
        """Return the scores of a skipped step: NaN where a sum over a sample is not finite, and unknown elsewhere."""
        found = (*self.trace.sums, *(term.sums for term in self.calls))
        sums = [each.reshape(self.num_samples, -1) for each in found if each is not None]
        if not sums:
            return None
        return torch.where(torch.cat(sums, 1).isfinite().all(1), UNKNOWN, torch.nan)

    def scaled(self, score: Callable[[Tensor], Tensor], losses: Tensor) -> Tensor:
        """Compute gradient norms of the samples' losses under the run's loss scale."""
        # The factor that a sample's loss has in the scaled mean; `get_scale` would wait for the device.
        share = torch.full((), 1 / self.num_samples, dtype=torch.float32, device=losses.device)
        return with_loss_scale(
            score, losses, None if self.scaler is None else self.scaler.scale(share)
        )

    def _owners_of_loss(
        self,
        function: LossFunction,
        args: Sequence[Any],
        operands: Sequence[Any],
        shape: torch.Size,
    ) -> Tensor | None:
        """Return the owners of a call's elements; ``None`` leaves them to the check."""
        ids = self.trace.owners_of_loss(operands, shape, REDUCED_DIMS[function])
        if not (self.only_observes and sole_owner(ids) == SEVERAL):
            return ids
        # Similarities to frozen keys span the batch, but each row has its target among them.
        has_classes = has_class_targets(function, {"target": args[1]})
        return None if has_classes and self.trace.owners.ids(args[1]) is None else ids

    def _weights_at_once(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], shape: torch.Size, ids: Tensor | None
    ) -> bool:
        is_usual = (
            bool(shape.numel() and shape) and args[0].requires_grad == torch.is_grad_enabled()
        )
        is_usual &= all(kwargs.get(name) is None for name in ("size_average", "reduce"))
        if not is_usual or len(self.calls) in self.logged or internals.is_recomputed():
            return False
        if ids is None:
            has_rows = not self.only_observes and shape[0] == self.num_samples
            return has_rows and not is_of_parameters(args[0])
        is_selected = self.trace.owners.is_selected(args)
        if ids.is_cpu and has_strays(ids, shape, self.num_samples, is_selected):
            return False
        is_by_row = kwargs.get("reduction") != "batchmean" or ids.shape[1:].numel() == 1
        return is_by_row and not (
            self.trace.is_of_one_sample(ids) or self.trace.owners.is_ragged(args)
        )

    def _known_call(
        self,
        function: LossFunction,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        shape: torch.Size,
        traced: Tensor | None,
    ) -> Tensor:
        arguments = bound(RULES[function], args, kwargs)
        outputs = args[0]
        num = self.num_samples
        term = Term(outputs, shape=shape, kind=Kind.CALL, weighted=self._weighted)
        self.trace.credit(term, traced)
        if term.ids is None:  # assumed, and checked afterwards
            term.ids = self.trace.owners.rows.view(-1, *[1] * (len(shape) - 1))
        ids = None if self.trace.owners.are_rows(term.ids) else term.ids
        found = None
        by_loss = self.score in LOSS_SCORES
        has_plain_score = by_loss or self.score == "grad_norm_bound"
        if function is functional.cross_entropy and ids is None and has_plain_score:
            found = plain_cross_entropy(args, kwargs, num, self.weights, by_loss)
        if found is None:
            result = self._by_rows(term, RowLoss(function, arguments, ids, num), outputs)
            if result is None:
                result = function(*args, **kwargs)
        elif by_loss:
            result, term.sums = found
        else:
            result, term.score = found
        term.value = result.detach().clone()
        term.node = result.grad_fn
        term.has_graph = result.requires_grad
        term.denominator = _denominator(function, args, kwargs)
        self.trace.count(term, partial(counted_elements, function, args, kwargs))
        term.edges = edges_of(args, REDUCED_DIMS[function])
        term.has_positions = _has_positions(function, args, shape, num)
        term.classified = self._classified(function, args, term.ids)
        self.trace.formulas.set(result, term)
        self.calls.append(term)
        return result

    def _by_rows(self, term: Term, rows: RowLoss, outputs: Tensor) -> Tensor | None:
        """Measure a term, and return its weighted value if there are weights."""
        if self.score in ("grad_norm_bound", "last_layer"):
            term.score = self._with_inputs(rows.gradient_norms(), outputs)
        elif callable(self.score):
            term.score = self._stated_score(outputs, outputs, None)
        apart = rows.losses(with_graph=self.weights is not None or self.score == "grad_norm")
        term.sums = apart.losses.detach().float()
        term.masses = apart.masses
        if self.score == "grad_norm":
            term.score = apart.losses
        if self.weights is None:
            return None
        reduction = rows.arguments.get("reduction", "mean")
        if reduction == "batchmean" and rows.ids is not None:
            reduction = "mean"
        if reduction == "mean" and apart.masses is not None:
            term.weighted = Weighted.ELEMENTS_AND_MASSES
        return apart.reduced(upload(self.weights, outputs.device), reduction)

    def _other_call(
        self,
        function: LossFunction,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        operands: Sequence[Any],
    ) -> Tensor:
        """Note a reduced loss as a sum of its elements. Without weights, its result is torch's own."""
        has_graph = torch.is_grad_enabled() and not internals.is_recomputed()
        is_own = has_graph and self.weights is not None
        with torch.set_grad_enabled(is_own):
            elements, mass = elements_of(function, args, kwargs)
        ids = self._owners_of_loss(function, args, operands, elements.shape)
        if self.trace.is_of_one_sample(ids) or not elements.ndim:
            result = function(*args, **kwargs)
            owner = None if ids is None else ids.amin()
            self.trace.owners.assign(result, owner)
            return result
        if is_own:
            total = elements.sum()
            result = total if mass is None else total / _total_mass(mass, elements)
        else:
            result = function(*args, **kwargs)
            total = result
        term = self._add_call(function, args, kwargs, result, elements, ids, mass)
        node = total.grad_fn
        if function not in RULES and node is not None and node.name().startswith(("Sum", "Mean")):
            term.edges = [(GradientEdge(*node.next_functions[0]), None)]  # type: ignore[arg-type]  # it has an input
        term.reducer = node if is_own else None
        term.classified = self._classified(function, args, term.ids)
        wants_norms = self.score == "grad_norm_bound" and has_graph
        if wants_norms and term.has_positions and term.masses is not None and elements.numel():
            # As the backward pass would measure it, without finding the owners of all logits.
            arguments = bound(RULES[function], args, kwargs)
            rows = RowLoss(function, arguments, term.ids, self.num_samples)
            denominator = 1 if mass is None else term.masses.sum()
            term.score = rows.gradient_norms() * self.num_samples / denominator
        self.calls.append(term)
        return result

    def _add_call(
        self,
        function: LossFunction,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        result: Tensor,
        elements: Tensor,
        ids: Tensor | None,
        mass: Tensor | float | None,
    ) -> Term:
        counted = partial(counted_elements, function, args, kwargs, elements)
        term = self.trace.add_term(result, elements, ids, mass, counted=counted)
        term.denominator = _denominator(function, args, kwargs)
        term.edges = edges_of(args, REDUCED_DIMS[function])
        term.target = args[1] if ids is None and args[1].shape == elements.shape else None
        has_graph = torch.is_grad_enabled() and not internals.is_recomputed()
        term.kind = Kind.REDUCTION if has_graph else Kind.RECOMPUTED
        term.is_ragged = self.trace.owners.is_ragged(args)
        term.is_selected = self.trace.owners.is_selected(args)
        term.has_positions = _has_positions(function, args, elements.shape, self.num_samples)
        term.has_positions |= term.is_ragged and has_class_targets(function, {"target": args[1]})
        return term

    def _note_unreduced(
        self,
        function: LossFunction,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        operands: Sequence[Any],
        losses: Tensor,
    ) -> Tensor | None:
        """Give the elements of a loss their owners, and return these."""
        ids = self._owners_of_loss(function, args, operands, losses.shape)
        self.trace.owners.assign(losses, ids, operands)
        if has_class_targets(function, {"target": args[1]}):
            counted = counted_elements(function, args, kwargs)
            self.trace.masks.set(losses, lambda _: counted)
        return ids

    def _unreduced_call(
        self,
        function: LossFunction,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        operands: Sequence[Any],
    ) -> Tensor:
        losses = function(*args, **kwargs)
        ids = self._note_unreduced(function, args, kwargs, operands, losses)
        self.classified = self.classified or self._classified(function, args, ids)
        is_for_mean = function in RULES and losses.shape == (self.num_samples,)
        if is_for_mean and self.score not in LOSS_SCORES and not internals.is_recomputed():
            rule = RULES[function]
            norms = partial(sample_scores, function, rule, bound(rule, args, kwargs))
            self._unreduced.set(losses, (norms, args[0]))
        return losses

    def _classified(
        self, function: LossFunction, args: Sequence[Any], ids: Tensor | None
    ) -> tuple[Tensor, Tensor | None] | None:
        """Return the label and the prediction of each sample, if a call has one class per sample."""
        labels = classes_of({"target": args[1]}) if REDUCED_DIMS[function] == 1 else None
        if labels is None or ids is None or not labels.shape == ids.shape == (self.num_samples,):
            return None
        found = [labels.clone(), *([args[0].detach().argmax(1)] if self.only_observes else [])]
        if not self.trace.owners.are_rows(ids):
            index = upload(ids, labels.device).clamp(min=0)
            found = [
                torch.full_like(x, -1, dtype=torch.int64).scatter(0, index, x.long()) for x in found
            ]
        return found[0], found[1] if self.only_observes else None

    def _binary(
        self, outputs: Tensor, targets: Tensor, threshold: float
    ) -> tuple[Tensor, Tensor | None] | None:
        """Read one output per sample as two classes; a soft target is no label."""
        if targets.numel() != self.num_samples or outputs.shape != targets.shape:
            return None
        ids = self.trace.owners.ids(targets)
        flat = targets.detach().flatten()
        pairs = functional.pad(outputs.reshape(-1, 1), (1, 0), value=threshold)
        labels = flat.long().where((flat == 0) | (flat == 1), OTHER_CLASSES)
        return self._classified(
            functional.nll_loss, (pairs, labels), None if ids is None else ids.flatten()
        )

    def _stated_score(
        self, losses: Tensor, outputs: Tensor | None, norms: Callable[[], Tensor] | None
    ) -> Tensor | None:
        if callable(self.score):
            remedy = "Pass them to `priority_mean`, or use score='loss'."
            expect(outputs is not None, "outputs", "a tensor for a score function", outputs, remedy)
            assert outputs is not None
            with torch.no_grad(), foreign_code:
                return self.score(self.batch, outputs.detach())
        if self.score in LOSS_SCORES:
            return None
        if self.score == "grad_norm" or outputs is None:
            return losses
        if norms is not None:
            return self._with_inputs(norms(), outputs)
        if not torch.is_grad_enabled():
            raise deliberate(NeedsGraph())
        score = self.scaled(partial(output_gradient_score, outputs=outputs), losses)
        return self._with_inputs(score, outputs)

    def _with_inputs(self, score: Tensor, outputs: Tensor) -> Tensor:
        """Turn the score of the outputs into that of the last layer, if that is asked for."""
        if self.score != "last_layer":
            return score
        linear = self._linear
        if linear is None or linear[1] is not outputs or linear[0].ndim != 2:
            raise deliberate(
                RuntimeError(
                    "Expected the input of the loss to be the output of a linear layer for score='last_layer', got "
                    "something else. Use score='grad_norm_bound'."
                )
            )
        with torch.no_grad():
            return last_layer_score(score, linear[0], linear[2])


def _may_be_trained(tensors: Sequence[Tensor]) -> bool:
    """Return whether a loss of these tensors is no metric, and can be followed."""
    is_metric = torch.is_grad_enabled() and not any(each.requires_grad for each in tensors)
    return not (is_metric or internals.is_transformed()) and all(map(is_plain, tensors))


def _denominator(
    function: LossFunction, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> Denominator:
    if reduction_of(kwargs) == "sum":
        return Denominator.NONE
    return Denominator.MASSES if has_masses(function, args, kwargs) else Denominator.SIZE


def _shape_of_elements(args: Sequence[Tensor], dim: int | None) -> torch.Size:
    outputs, target = args[0].shape, args[1].shape
    if dim is not None:
        return torch.Size(outputs[:1] + outputs[2:] if len(outputs) > 1 else ())
    return outputs if outputs == target else torch.broadcast_shapes(outputs, target)


def _has_positions(
    function: LossFunction, args: Sequence[Any], shape: torch.Size, num: int
) -> bool:
    return has_class_targets(function, {"target": args[1]}) and shape != (num,)


def _with_weight(kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
    """Restore the ``weight`` that torch's ``l1_loss`` does not pass on to a function mode."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not functional.l1_loss.__code__:
        frame = frame.f_back
    weight = None if frame is None else frame.f_locals.get("weight")
    return kwargs if weight is None else {**kwargs, "weight": weight}


class LossInterceptor(TorchFunctionMode):
    """Pass the torch calls of a step to a recorder while the mode is on. Compiled code breaks at its loss.

    Args:
        before_backward: Called with a loss whose ``backward`` the step calls itself.
        statistics: Weights the statistics of batch normalization.
    """

    def __init__(
        self,
        recorder: LossRecorder,
        before_backward: Callable[[Tensor], None] | None = None,
        statistics: WeightedStatistics | None = None,
    ) -> None:
        super().__init__()
        self.statistics = statistics
        self.recorder = recorder
        self.before_backward = before_backward
        # Compiled code is guarded by what it reads, so it reads only what repeats in every step.
        self.only_observes = recorder.only_observes
        self._has_left_graph = False
        self.notes_linear = recorder.score == "last_layer"
        torch.compiler.assume_constant_result(internals.allows_graph_break)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Call a function with the same result as without the mode, apart from the weights of losses."""
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():
            if not self.only_observes and func in RULES:
                torch._dynamo.graph_break(msg=_COMPILED_LOSS)
                return torch.compiler.disable(self.recorder.call)(func, args, kwargs)
            if (
                self.only_observes
                and self._is_loss(func, args, kwargs)
                and internals.allows_graph_break()
            ):
                torch._dynamo.graph_break()
                return torch.compiler.disable(self._outside_of_graph)(func, types, args, kwargs)
            result = func(*args, **kwargs)
        elif func in REDUCED_DIMS:
            self.recorder.note_hooks()
            if func is functional.l1_loss:
                kwargs = _with_weight(kwargs)
            try:
                return self.recorder.call(func, args, kwargs)
            except Exception as error:
                if not (self.only_observes or is_internal(error)):
                    raise
                self.recorder.trace.error = error.with_traceback(None)
            return func(*args, **kwargs)  # raises again if the fault is the caller's
        elif func is _LINEAR_CROSS_ENTROPY and set(types) <= {Tensor}:
            return self._linear_cross_entropy(func, types, args, kwargs)
        else:
            result = self._traced(func, args, kwargs)
        if self.notes_linear and func is functional.linear:
            self.recorder.note_linear(args, kwargs, result)
        return result

    def _traced(
        self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Any:
        """Call a function that is no loss."""
        if func is Tensor.backward and self.before_backward is not None:
            self.before_backward(args[0])
        if func is functional.batch_norm and self.statistics is not None:
            func, kwargs = self.statistics.redirect(args, kwargs, self.recorder.trace.owners)
        self.recorder.note_hooks()
        return self.recorder.trace.call(func, args, kwargs)

    def _linear_cross_entropy(
        self, func: Callable[..., Any], types: Sequence[type], args: tuple[Any, ...], kwargs: Any
    ) -> Any:
        """Follow the calls inside, which are ``linear`` and ``cross_entropy`` unless it works in chunks."""
        num_losses = self.recorder.num_losses
        with self:
            result = torch.overrides.redispatch_function(func, types, args, kwargs)
        if self.only_observes and self.recorder.num_losses == num_losses:
            try:
                self.recorder.note_chunked(func, args, kwargs, result)
            except Exception as error:  # such as a lack of memory, which must not end training
                self.recorder.trace.error = error.with_traceback(None)
        return result

    def _is_loss(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Any) -> bool:
        """Return whether a compiled call computes a term, or combines terms."""
        if func in _ARITHMETIC and self._has_left_graph:
            return all(x.ndim == 0 for x in args if isinstance(x, Tensor))
        is_total = func in _TOTALS and len(args) == 1 and not kwargs and args[0].requires_grad
        return is_total or func in REDUCED_DIMS or func is _LINEAR_CROSS_ENTROPY

    def _outside_of_graph(self, *call: Any) -> Any:
        self._has_left_graph = True
        return self.__torch_function__(*call)


def unobserved(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function outside of the interceptors."""
    if torch.compiler.is_compiling():
        return function(*args, **kwargs)
    with ExitStack() as stack:
        while isinstance(mode := internals.current_mode(), LossInterceptor):
            mode.recorder.note_hooks()
            stack.enter_context(internals.without_current_mode())
        return function(*args, **kwargs)


_ACTIVE: list[LossRecorder] = []


@contextmanager
def recording(recorder: LossRecorder) -> Iterator[None]:
    """Set the recorder for :func:`stated_mean`."""
    _ACTIVE.append(recorder)
    try:
        yield
    finally:
        _ACTIVE.pop()


def stated_mean(losses: Tensor, outputs: Tensor | None) -> Tensor:
    """Return the mean of one loss per sample, through the active recorder if there is one."""
    if not _ACTIVE:
        return losses.mean()
    observe = torch.compiler.disable(unobserved) if torch.compiler.is_compiling() else unobserved
    mean: Tensor = observe(_ACTIVE[-1].mean, losses, outputs)
    return mean


def _total_mass(mass: Tensor | float, elements: Tensor) -> Tensor | float:
    """Return the denominator of a mean, given the mass of each element."""
    if isinstance(mass, Tensor):
        return mass.expand(elements.shape).sum()
    return mass * elements.numel()
