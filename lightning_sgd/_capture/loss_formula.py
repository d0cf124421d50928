"""A loss as a formula of terms, each a sum or mean over the elements of samples.

Evaluating the formula on one sample's part of every term gives the loss that the sample would have alone, with all
factors and denominators.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum, auto
from numbers import Real
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, Node
from torch.utils import _pytree as pytree

from lightning_sgd._capture.rules import is_elementwise
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.sampling.segments import ratio, segment_sum

DIVISIONS = frozenset({"div", "divide", "true_divide", "truediv", "itruediv"})
ADDITIONS = frozenset({"add", "iadd", "radd", "sub", "isub", "rsub", "stack", "cat", "setitem"})

PRODUCTS = DIVISIONS | {"mul", "imul", "rmul", "multiply"}
Scale: TypeAlias = tuple[Any, int]
"""A scalar without a trace, and its exponent."""
next_order = itertools.count().__next__


class Layout(NamedTuple):
    """The owners of a tensor's slices along one dimension, and where that hypothesis comes from."""

    dim: int
    ids: Tensor
    source: int | str


class Kind(Enum):
    """How a term was captured, which decides where it gets its weights."""

    STATED = auto()
    """The user has said that there is one element per sample; weighted and scored in the forward pass."""
    CALL = auto()
    """A loss function with a closed form; weighted and scored in the forward pass."""
    REDUCTION = auto()
    """Any other sum or mean; weighted in the backward pass."""
    RECOMPUTED = auto()
    """A loss function in a checkpointed segment, which cannot be weighted."""


class Denominator(Enum):
    """What the sum of a term's elements is divided by."""

    NONE = auto()
    SIZE = auto()
    MASSES = auto()


class Weighted(Enum):
    """Which parts of a term have their weights so far."""

    NOTHING = auto()
    ELEMENTS = auto()
    ELEMENTS_AND_MASSES = auto()


@dataclass(eq=False)
class Formula:
    """A value that does not belong to one sample. As such, a constant.

    Attributes:
        value: For the batch, detached.
        is_data: Whether it comes from the batch by operations without gradients, as a histogram does.
    """

    value: Tensor
    node: Node | None = None
    has_graph: bool = False
    is_data: bool = False
    order: int = field(default_factory=next_order)

    def parts(self) -> list[Formula]:
        """Return this formula and all that it is computed from, in the order of the step."""
        found = {self}
        stack = [self]
        while stack:
            if isinstance(part := stack.pop(), Operation):
                stack += [each for each in part.operands if each not in found]
                found.update(part.operands)
        return sorted(found, key=lambda part: (part is self, part.order))


@dataclass(eq=False)
class Term(Formula):
    """A sum or mean over elements. It keeps no tensor of their size, except their owners.

    Attributes:
        shape: Of the elements.
        traced: Their owners as they were traced, if they were.
        ids: The owners that they are credited to.
        sums: Of each sample's elements; not measured for some scores.
        masses: What each sample adds to the denominator of a mean; ``None`` for ones.
        marginals: Until ``ids`` are known, sums and masses along each dimension that may be that of the samples.
        edges: Where the elements are in the graph, each with the dimension of classes that it has besides.
        reducer: The node whose first input is the elements.
        has_positions: Whether it is a cross-entropy over tokens or pixels.
        is_ragged: Whether its samples have different numbers of elements.
        is_selected: Whether an index has picked its elements.
        counted: The sum of which elements count, that is, are not ignored or 0, if a factor or padding needs it.
        target: Its classes, if they have no trace.
        scales: By which the step has multiplied the elements.
        span: Number of values that the step has averaged into each element.
        unpadded: Fraction of its elements that each sample would have without padding.
        score: In closed form, or with a graph for ``grad_norm``.
        classified: The label and the predicted class of each sample.
    """

    shape: torch.Size = torch.Size()  # noqa: RUF009  # immutable
    kind: Kind = Kind.REDUCTION
    denominator: Denominator = Denominator.SIZE
    weighted: Weighted = Weighted.NOTHING
    traced: Tensor | None = None
    ids: Tensor | None = None
    sums: Tensor | None = None
    masses: Tensor | None = None
    marginals: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict)
    edges: list[tuple[GradientEdge, int | None]] = field(default_factory=list)
    reducer: Node | None = None
    has_positions: bool = False
    is_ragged: bool = False
    is_selected: bool = False
    counted: Term | None = None
    target: Tensor | None = None
    scales: Sequence[Scale] = ()
    span: int = 1
    unpadded: Tensor | float = 1.0
    score: Tensor | None = None
    classified: tuple[Tensor, Tensor | None] | None = None

    @property
    def is_known(self) -> bool:
        """Whether the forward pass weights and scores it."""
        return self.kind in (Kind.STATED, Kind.CALL)

    @property
    def is_sum(self) -> bool:
        """Whether it has no denominator."""
        return self.denominator is Denominator.NONE

    def measure(
        self, elements: Tensor, mass: Tensor | float, num_samples: int, kept: Sequence[int] = ()
    ) -> None:
        """Sum the elements and their masses by sample, apart from the dimensions ``kept``."""
        elements = elements.detach()
        ids = self.ids
        if ids is None:
            sizes = enumerate(self.shape)
            dims = [dim for dim, size in sizes if dim == 0 or size % num_samples == 0]
            self.marginals = {dim: _marginal(elements, mass, [dim]) for dim in dims}
            return
        varying = [dim for dim, size in enumerate(ids.shape) if size != 1]
        shape = (-1, *(self.shape[dim] for dim in kept))
        self.sums, self.masses = (
            segment_sum(each.permute(*_order(varying, kept)).reshape(shape), ids, num_samples)
            for each in _marginal(elements, mass, [*varying, *kept])
        )

    def lay_out(self, layout: Layout, num_samples: int) -> None:
        """Credit the elements to samples, once their layout is known."""
        if self.counted is not None:
            self.counted.lay_out(layout, num_samples)
        if not self.marginals:
            return
        self.ids = self.ids_for(layout)
        self.sums, self.masses = (
            segment_sum(each, layout.ids, num_samples) for each in self.marginals[layout.dim]
        )

    def lay_out_like(self, terms: Sequence[Term], num_samples: int) -> None:
        """Credit a count that the model made, as of confident predictions, like the term that it masks."""
        for ids in (x.ids for x in terms if x.ids is not None and x.shape == self.shape):
            if ids.numel() in ids.shape and (dim := ids.shape.index(ids.numel())) in self.marginals:
                self.lay_out(Layout(dim, ids.flatten(), "masked"), num_samples)

    def ids_for(self, layout: Layout) -> Tensor:
        """Return the owners of the elements under a layout."""
        return layout.ids.view([-1 if dim == layout.dim else 1 for dim in range(len(self.shape))])

    def alone(self) -> Tensor:
        """Return the value for each sample alone."""
        assert self.sums is not None
        masses = None if self.is_sum else self.masses
        values = self.sums if masses is None else ratio(self.sums, masses)
        if isinstance(self.unpadded, Tensor) and self.denominator is Denominator.SIZE:
            values = ratio(values.reshape(len(values), -1), self.unpadded[:, None])
        return values.reshape(len(values), *self.value.shape)

    def weighted_value(self, weights: Tensor) -> Tensor:
        """Return the value for the batch with weighted samples, over the unweighted denominator."""
        assert self.sums is not None
        total = torch.tensordot(upload(weights, self.sums.device).to(self.sums), self.sums, 1)
        masses = None if self.is_sum else self.masses
        value: Tensor = total if masses is None else total / masses.sum(0)
        return value.reshape(self.value.shape)


@dataclass(eq=False)
class Operation(Formula):
    """A call whose ``arguments``, flattened as ``spec`` says, include formulas."""

    name: str = ""
    function: Callable[..., Any] = torch.clone
    arguments: list[Any] = field(default_factory=list)
    spec: Any = None

    @property
    def operands(self) -> list[Formula]:
        """The arguments that are formulas."""
        return [each for each in self.arguments if isinstance(each, Formula)]

    def apply(self, values: Sequence[Tensor]) -> Tensor:
        """Call the function on several values of each operand, stacked along a new first dimension."""

        def call(*operands: Tensor) -> Tensor:
            given = (each.clone() for each in operands)  # the function may work in place
            flat = [next(given) if isinstance(each, Formula) else each for each in self.arguments]
            args, kwargs = pytree.tree_unflatten(flat, self.spec)
            result: Tensor | None = self.function(*args, **kwargs)
            return args[0] if result is None else result  # `setitem`

        are_scalars = is_elementwise(self.name) and all(each.ndim == 1 for each in values)
        result = call(*values) if are_scalars else torch.vmap(call)(*values)
        if self.name in DIVISIONS and len(values) == 2 and values[0].shape == values[1].shape:
            # A sample whose targets are all ignored has the loss 0.
            return result.where((values[0] != 0) | (values[1] != 0), 0.0)
        return result


def scales_of(name: str, args: Sequence[Any], is_scalar: Callable[[Any], bool]) -> list[Scale]:
    """Return the number by which a call multiplies or divides, if any."""
    power = -1 if name in DIVISIONS else 1
    others = args[power < 0 : 2] if name in PRODUCTS else ()
    return [(each, power) for each in others if isinstance(each, Real) or is_scalar(each)]


def evaluate(
    parts: Sequence[Formula],
    leaves: Mapping[Formula, Tensor],
    zeros: AbstractSet[Formula] = frozenset(),
    factors: Mapping[Formula, Tensor] | None = None,
) -> Tensor | None:
    """Evaluate a formula, the last of ``parts``, for several values of some leaves; ``None`` if it has none of them.

    Args:
        leaves: Their values, stacked along a new first dimension.
        zeros: Parts that count as 0 where they are added, unless they depend on ``leaves``.
        factors: Corrections of parts, one for each value.
    """

    def corrected(part: Formula, value: Tensor) -> Tensor:
        if not factors or part not in factors:
            return value
        factor = upload(factors[part].to(value.dtype), value.device)
        return value * factor.view(-1, *[1] * (value.ndim - 1))

    values = {part: corrected(part, value) for part, value in leaves.items()}
    if not values:
        return None
    like = next(iter(values.values()))
    for part in parts:
        if part in values or not isinstance(part, Operation):
            continue
        if any(each in values for each in part.operands):
            operands = _stacked_operands(part, values, zeros, like)
            values[part] = corrected(part, part.apply(operands))
    loss = values.get(parts[-1])
    if loss is not None and loss.ndim > 1:
        return loss.flatten(1).squeeze(1)
    return loss


def _stacked_operands(
    operation: Operation,
    values: Mapping[Formula, Tensor],
    zeros: AbstractSet[Formula],
    like: Tensor,
) -> list[Tensor]:
    """Return the operands with the first dimension, the dtype and the device of ``like``; masks stay boolean."""
    operands = []
    for operand in operation.operands:
        value = values.get(operand)
        if value is None:
            is_zero = operand in zeros and operation.name in ADDITIONS
            value = torch.zeros_like(operand.value) if is_zero else operand.value
            value = value.expand(len(like), *value.shape)
        if value.dtype != torch.bool:
            value = value.to(like.dtype)
        operands.append(upload(value, like.device))
    return operands


def losses_alone(
    parts: Sequence[Formula],
    terms: Sequence[Term],
    left_out: AbstractSet[Formula],
    factors: Mapping[Formula, Tensor],
    sums_positions: bool,
) -> Tensor | None:
    """Return each sample's loss as a batch of one would have it, from ``terms``.

    Penalties and the parts ``left_out`` count as 0, and so do products with the latter.

    With ``sums_positions``, the only term is not divided by a number of positions that depends on the sample.
    """
    leaves: dict[Formula, Tensor] = {term: term.alone() for term in terms}
    trained = [term for term in terms if term.has_graph]
    if sums_positions and len(trained) == 1:
        (term,) = trained
        for count in (each for each in terms if each is not term):
            if count.is_ragged or count.shape.numel() > len(leaves[term]):
                leaves[count] = torch.ones_like(leaves[count])
        if (term.has_positions or term.is_ragged) and term.sums is not None:
            leaves[term] = term.sums.reshape(leaves[term].shape)
    dropped = set(left_out)
    for part in parts if dropped else ():
        if isinstance(part, Operation) and not dropped.isdisjoint(part.operands):
            is_partial = part.name in ADDITIONS and not dropped.issuperset(part.operands)
            dropped |= set() if is_partial else {part}
    zeros = dropped | {part for part in parts if part.has_graph}
    kept = [part for part in parts if part not in dropped]
    factors = {**factors, **dict(_own_means(kept))}
    return None if parts[-1] in dropped else evaluate(kept, leaves, zeros, factors)


def _own_means(parts: Sequence[Formula]) -> Iterator[tuple[Formula, Tensor]]:
    """Restrict a mean of means, as over decoding steps, to those in which a sample has targets."""
    for part in parts:
        if (
            not isinstance(part, Operation)
            or part.name not in ("mean", *DIVISIONS)
            or part.value.ndim
        ):
            continue
        num = part.operands[0].value.numel() if part.name == "mean" else part.arguments[1]
        terms = [each for each in part.parts() if isinstance(each, Term) and each.has_graph]
        are_means = not any(term.is_sum or term.value.ndim for term in terms)
        if are_means and len(terms) == num and len(terms) > 1:
            num_empty = sum(term.masses == 0 for term in terms if term.masses is not None)
            if isinstance(num_empty, Tensor):
                yield part, len(terms) / (len(terms) - num_empty).clamp(min=1)


def _order(varying: Sequence[int], kept: Sequence[int]) -> list[int]:
    remaining = sorted([*varying, *kept])
    return [remaining.index(dim) for dim in (*varying, *kept)] or [0]


def _marginal(elements: Tensor, mass: Tensor | float, dims: Sequence[int]) -> tuple[Tensor, Tensor]:
    """Sum elements and masses over all other dimensions, into new tensors of at least float32."""
    others = [dim for dim in range(elements.ndim) if dim not in dims]
    dtype = torch.float64 if elements.dtype == torch.float64 else torch.float32

    def total(values: Tensor) -> Tensor:
        summed = values.sum(others, dtype=dtype) if others else values.to(dtype, copy=True)
        return torch.atleast_1d(summed)  # type: ignore[no-any-return]  # of torch

    sums = total(elements)
    if isinstance(mass, Tensor):
        return sums, total(mass.detach().expand(elements.shape))
    return sums, torch.full_like(sums, mass * elements.numel() / max(1, sums.numel()))
