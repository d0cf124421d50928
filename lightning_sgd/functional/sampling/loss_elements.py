"""The elements of torch's loss functions, and their sums by sample for any layout of the samples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from lightning_sgd.functional.sampling.sample_losses import (
    RULES,
    Arguments,
    LossFunction,
    SampleLosses,
    sample_losses,
    sample_scores,
)
from lightning_sgd.functional.sampling.segments import ratio, segment_sum

REDUCED_DIMS: dict[LossFunction, int | None] = {
    **dict.fromkeys(RULES),
    functional.cross_entropy: 1,
    functional.nll_loss: 1,
    functional.hinge_embedding_loss: None,
    functional.margin_ranking_loss: None,
    functional.soft_margin_loss: None,
    functional.cosine_embedding_loss: -1,
    functional.ctc_loss: -1,
    functional.multi_margin_loss: -1,
    functional.multilabel_margin_loss: -1,
    functional.multilabel_soft_margin_loss: -1,
    functional.triplet_margin_loss: -1,
    functional.triplet_margin_with_distance_loss: -1,
}
"""torch's loss functions, each with the dimension of its operands that its elements lack."""
OVER_CLASSES = frozenset(
    {
        functional.binary_cross_entropy,
        functional.binary_cross_entropy_with_logits,
        functional.cross_entropy,
        functional.ctc_loss,
        functional.kl_div,
        functional.multi_margin_loss,
        functional.multilabel_margin_loss,
        functional.multilabel_soft_margin_loss,
        functional.nll_loss,
        functional.soft_margin_loss,
    }
)
"""The losses of classifiers."""
_MAX_CHUNKS = 16
_MIN_CHUNK_ELEMENTS = 2**20


def has_class_targets(function: LossFunction, arguments: Arguments) -> bool:
    """Return whether a call is a cross-entropy or negative log-likelihood of class indices."""
    is_entropy = function in (functional.cross_entropy, functional.nll_loss)
    return is_entropy and not arguments["target"].is_floating_point()


def reduction_of(kwargs: Mapping[str, Any]) -> str:
    """Return the reduction of a call, whose deprecated arguments take precedence."""
    average = kwargs.get("size_average")
    reduce = kwargs.get("reduce")
    if average is None and reduce is None:
        return str(kwargs.get("reduction", "mean"))
    if reduce is False:
        return "none"
    return "sum" if average is False else "mean"


def elements_of(
    function: LossFunction,
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    elements: Tensor | None = None,
) -> tuple[Tensor, Tensor | float | None]:
    """Return the unreduced loss, and what each element adds to the denominator; ``None`` for a sum.

    ``elements`` is the unreduced loss, if it is known already.
    """
    reduction = reduction_of(kwargs)
    kwargs = {name: x for name, x in kwargs.items() if name not in ("size_average", "reduce")}
    if elements is None:
        elements = function(*args, **{**kwargs, "reduction": "none"})
    if reduction == "sum":
        return elements, None
    if reduction == "batchmean":
        return elements, 1 / elements.shape[1:].numel()
    if function is functional.ctc_loss:
        return elements / torch.as_tensor(args[3]).to(elements).clamp(min=1), 1.0
    weight = kwargs.get("weight")
    if function in RULES and has_class_targets(function, {"target": args[1]}):
        mass = RULES[function].mass
        assert mass is not None
        targets = {**kwargs, "target": args[1].flatten()}
        return elements, mass(targets).view(elements.shape) if elements.numel() else 1.0
    is_weighted_mean = weight is not None and function in (functional.mse_loss, functional.l1_loss)
    return elements, weight if is_weighted_mean else 1.0


def has_masses(function: LossFunction, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bool:
    """Return whether the mean of a call may have another denominator than the number of its elements."""
    if function in (functional.mse_loss, functional.l1_loss):
        return kwargs.get("weight") is not None
    return has_class_targets(function, {"target": args[1]})


def counted_elements(
    function: LossFunction,
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    elements: Tensor | None = None,
) -> Tensor:
    """Return which elements of a call are not ignored; without class targets, which are not 0."""
    if has_class_targets(function, {"target": args[1]}):
        return torch.ne(args[1], kwargs.get("ignore_index", -100))
    with torch.no_grad():
        return (elements_of(function, args, kwargs)[0] if elements is None else elements) != 0


def nonzero_or_kept(elements: Tensor, mask: Tensor) -> Tensor:
    """Return which elements count. The loss of a memorized token is 0, but a mask of zeros and ones shows it."""
    return torch.where(((mask == 0) | (mask == 1)).all(), mask == 1, elements != 0)


class RowLoss:
    """A call of a function in ``RULES``, whose rows each belong to one sample.

    Args:
        ids: The sample of each element, broadcastable to them; ``None`` if row i is sample i.
    """

    def __init__(
        self, function: LossFunction, arguments: Arguments, ids: Tensor | None, num_samples: int
    ) -> None:
        self.function = function
        self.rule = RULES[function]
        self.num_samples = num_samples
        self.arguments = dict(arguments)
        self.ids = ids
        self.has_classes = REDUCED_DIMS[function] is not None
        if ids is not None and ids.shape[1:].numel() > 1:
            self._flatten(ids)
        elif ids is not None:
            self.ids = ids.flatten().expand(len(arguments["input"]))

    def losses(self, with_graph: bool) -> SampleLosses:
        """Sum the losses and masses of each sample's rows."""
        calls = [self.arguments] if with_graph else self._calls()
        parts = [sample_losses(self.function, self.rule, call) for call in calls]
        if self.ids is None and len(parts) == 1:
            return parts[0]
        masses = [torch.ones_like(x.losses) if x.masses is None else x.masses for x in parts]
        losses = torch.cat([each.losses for each in parts])
        dtype = torch.promote_types(losses.dtype, torch.float32)
        return SampleLosses(self._sums(losses.to(dtype)), self._sums(torch.cat(masses).float()))

    def gradient_norms(self) -> Tensor:
        """Return the norm of the gradient of each sample's loss with respect to its rows of the input."""
        norms = torch.cat([sample_scores(self.function, self.rule, x) for x in self._calls()])
        if self.ids is None:
            return norms
        total = self._sums(norms.square()).sqrt()
        is_mean = self.function is functional.mse_loss or self.rule.score is None
        return ratio(total, self._sums(torch.ones_like(norms))) if is_mean else total

    def _calls(self) -> list[Arguments]:
        """Split the logits of a language model, the largest tensor of its step."""
        if has_class_targets(self.function, self.arguments):
            return list(_chunks(self.arguments))
        return [
            {name: x.detach() if isinstance(x, Tensor) else x for name, x in self.arguments.items()}
        ]

    def _sums(self, values: Tensor) -> Tensor:
        return values if self.ids is None else segment_sum(values, self.ids, self.num_samples)

    def _flatten(self, ids: Tensor) -> None:
        """Make every element a row."""
        arguments = self.arguments
        shape = self.arguments["input"].shape
        if self.has_classes:
            self.ids = ids.expand(shape[:1] + shape[2:]).flatten()
            for name in ("input", "target"):
                x = arguments[name]
                arguments[name] = (
                    x.movedim(1, -1).flatten(0, -2) if x.shape == shape else x.flatten()
                )
            return
        shape = torch.broadcast_shapes(shape, arguments["target"].shape)
        last = max(dim for dim, size in enumerate(ids.shape) if size > 1)
        self.ids = ids.expand(shape[: last + 1] + ids.shape[last + 1 :]).flatten()
        for name, x in arguments.items():
            if isinstance(x, Tensor):
                arguments[name] = x.expand(shape).flatten(0, last)


def _chunks(arguments: Arguments) -> Iterator[Arguments]:
    logits = arguments["input"].detach()
    target = arguments["target"]
    size = max(1, -(-len(logits) // _MAX_CHUNKS), _MIN_CHUNK_ELEMENTS // logits.shape[1:].numel())
    for rows, classes in zip(logits.split(size), target.split(size), strict=True):
        yield {**arguments, "input": rows, "target": classes}
