"""Turn the torch calls of a training step into the formula of its loss."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch import distributed as dist
from torch.autograd.graph import GradientEdge, Node
from torch.nn.parameter import Parameter, is_lazy
from torch.utils import _pytree as pytree

from lightning_sgd._capture.batch_rows import BatchRows
from lightning_sgd._capture.loss_formula import (
    ADDITIONS,
    PRODUCTS,
    Denominator,
    Formula,
    Layout,
    Operation,
    Scale,
    Term,
    scales_of,
)
from lightning_sgd._capture.loss_graph import is_of_parameters
from lightning_sgd._capture.owners import SEVERAL, TensorTable, by_position, constant, sole_owner
from lightning_sgd._capture.rules import RESHAPES, dims_of, is_elementwise, name_of, operands_of
from lightning_sgd._capture.torch_internals import base_of, is_transformed
from lightning_sgd._capture.tracer import OwnerTracer
from lightning_sgd.functional.sampling.loss_elements import nonzero_or_kept

_SUMS = frozenset({"sum", "mean", "count_nonzero"})
_PAIRWISE = frozenset({"matmul", "mm", "einsum", "cdist"})
_COLLECTIVES = frozenset(
    {"all_reduce", "all_gather", "all_gather_into_tensor", "all_gather_single"}
)
_WATCHED = _SUMS | _PAIRWISE | _COLLECTIVES | {"embedding"}
_SCALAR_SUMS = ADDITIONS - {"stack", "cat", "setitem"}
"""Of scalars of different samples, they make a formula; stacking such scalars makes elements instead."""
_INDEXING = frozenset({"getitem", "setitem", "gather", "index_select"})
_LINEAR = PRODUCTS | ADDITIONS | RESHAPES | {"sum", "mean", "neg", "getitem", "masked_fill"}
_CONVERSIONS = frozenset({"item", "int", "float"})
_MAX_ELEMENTS = 4096
"""Of a value of the batch, such as a loss per task or class. Larger ones are activations."""
_Result = TypeVar("_Result")


class StepTrace:
    """The owners of a step's tensors, and the formulas of its values that span the batch.

    Attributes:
        lookups: Embeddings of indices that do not come from the batch.
        reads: Counts that the step has read as Python numbers.
        masks: Return how many targets each element of a tensor has, where that is not just whether it is 0.
        sums: By sample, of each reduction that has a graph.
        names: Of the functions that it has called.
        error: Why a call could not be noted. Its result is unknown then, which matters only if the loss depends on it.
    """

    def __init__(self, batch: Any, rows: BatchRows) -> None:
        self.batch = batch
        self.num_samples = len(rows)
        self.lengths = rows.lengths
        self.reads: list[tuple[float, Formula]] = []
        self.masks: TensorTable[Callable[[Tensor], Tensor]] = TensorTable()
        self.sums: list[Tensor | None] = []
        self.names: set[str] = set()
        self._scales: TensorTable[list[Scale]] = TensorTable()
        self.formulas: TensorTable[Formula] = TensorTable()
        self.lookups: set[Node] = set()
        self.error: Exception | None = None
        owners = self._guarded(OwnerTracer, batch, len(rows), rows.layouts)
        self.owners = owners or OwnerTracer(None, len(rows), {})
        self._data: TensorTable[bool] = TensorTable()  # from the batch, though no graph shows it

    def call(
        self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Call a torch function as it is, and note what it computes."""
        # This runs for every call of the model, which mostly has no traced operand.
        self.names.add(name := name_of(function))
        operands = operands_of(args, kwargs)
        parents = self.owners.table.among(operands)
        formulas = self.formulas.among(operands)
        if not (parents or formulas or name in _WATCHED):
            result = function(*args, **kwargs)
            self._guarded(self._note_data, name, operands, result)
            return result
        if name.startswith("new") or is_transformed():
            return function(*args, **kwargs)
        if "c10d" in str(getattr(function, "__module__", "")):  # no formula may communicate
            count = self._guarded(self._count_in, name, args)
            result = function(*args, **kwargs)
            self._guarded(self._note_collective, function, args, kwargs, count)
            return result
        operation = None
        if (formulas or name in _SCALAR_SUMS) and all(not each.shape for each in parents):
            operation = self._guarded(self._begin, name, function, args, kwargs, operands)
        result = function(*args, **kwargs)
        self._guarded(self._note_data, name, operands, result)
        if operation is not None:
            self._guarded(self._end, operation, args[0] if name == "setitem" else result)
        elif not formulas:
            self._guarded(self._note, name, function, args, kwargs, operands, result)
        elif parents:
            self._guarded(self._note_mixed, name, result)
        return result

    def formula(self, tensor: Tensor) -> Formula:
        """Return the formula of a tensor; a constant if nothing is known about it."""
        known = self.formulas.get(tensor)
        # Inside a custom autograd function, a value has no graph yet.
        if known is not None and (known.has_graph or not tensor.requires_grad):
            return known
        value = tensor.detach().clone()
        node = tensor.grad_fn
        owner = None if tensor.ndim else sole_owner(self.owners.ids(tensor))
        if owner is None:
            return Formula(value, node, tensor.requires_grad, is_data=self._is_data(tensor))
        term = Term(value, node, tensor.requires_grad)  # of one sample, as in a loop over them
        self.credit(term, constant(owner))
        term.denominator = Denominator.NONE
        term.edges = edges_of([tensor])
        term.scales = self._scales.get(tensor) or ()
        term.measure(value, 1.0, self.num_samples)
        self.formulas.set(tensor, term)
        return term

    def credit(self, term: Term, traced: Tensor | None) -> None:
        """Set the owners of a term. Elements without one go by their position, which holds only without strays."""
        term.traced = traced
        term.ids = traced
        if traced is not None and not (traced.is_cpu and traced.numel() and traced.min() >= 0):
            term.ids = traced.where(traced >= 0, by_position(traced, term.shape, self.num_samples))

    def add_term(
        self,
        result: Tensor,
        elements: Tensor,
        traced: Tensor | None,
        mass: Tensor | float | None,
        kept: Sequence[int] = (),
        counted: Callable[[], Tensor] | None = None,
    ) -> Term:
        """Note that ``result`` is the sum of ``elements``, divided by that of their ``mass`` if they have one."""
        term = Term(result.detach().clone(), result.grad_fn, result.requires_grad)
        term.shape = elements.shape
        term.denominator = Denominator.NONE if mass is None else Denominator.SIZE
        term.scales = self._scales.get(elements) or ()
        term.span = getattr(self.owners.table.get(elements), "span", 1)
        self.credit(term, traced)
        term.measure(elements, 1.0 if mass is None else mass, self.num_samples, kept)
        self.count(term, counted or partial(self._targets_in, elements))
        self.formulas.set(result, term)
        if term.has_graph:
            self.sums.append(term.sums)
        return term

    def count(self, term: Term, counted: Callable[[], Tensor]) -> None:
        """Count the elements of a term, if a number may divide it or it may cover padding."""
        has_positions = term.shape.numel() * term.span > self.num_samples
        if term.has_graph and (term.is_sum or (self.lengths and has_positions)):
            term.counted = Term(term.value, shape=term.shape, ids=term.ids)
            term.counted.measure(counted().expand(term.shape), 1.0, self.num_samples)

    def owners_of_loss(
        self, operands: Sequence[Any], shape: torch.Size, dim: int | None
    ) -> Tensor | None:
        """Return the owners of an unreduced loss, whose function reduces ``dim`` of its operands, if it has one."""
        if self.formulas.among(operands):  # such as a `pos_weight` that is counted in the batch
            return constant(SEVERAL)[(None,) * len(shape)]
        return self.owners.of_loss(operands, shape, dim)

    def is_of_one_sample(self, ids: Tensor | None) -> bool:
        """Return whether a tensor belongs to one of several samples, so that its sum is no term yet."""
        owner = sole_owner(ids)
        return self.num_samples > 1 and owner is not None and owner >= 0

    def layouts(self, terms: Sequence[Term]) -> dict[Term, list[Layout]]:
        """List how the elements of each term without traced owners may be laid out."""
        untraced = [term for term in terms if term.traced is None]
        if not untraced:
            return {}
        traced = [term.traced for term in terms] + [each.ids() for each in self.owners.inputs]
        columns = {
            k: ids.flatten()
            for k, ids in enumerate([*traced, *self.owners.ragged])
            if ids is not None and ids.numel() == max(ids.shape, default=0) > 1
        }
        return {term: list(self._layouts(term, columns)) for term in untraced}

    def _layouts(self, term: Term, columns: Mapping[int, Tensor]) -> Iterator[Layout]:
        num = self.num_samples
        rows = self.owners.rows
        for dim, size in enumerate(term.shape[: 1 if num == 1 else None]):
            if dim and size % num:
                continue
            for source, ids in columns.items():
                if len(ids) == size:
                    yield Layout(dim, ids.clamp(min=0), source)
            if size == num:
                yield Layout(dim, rows, "rows")
            elif size % num == 0:
                yield Layout(dim, rows.repeat_interleave(size // num), "blocks")
                yield Layout(dim, rows.repeat(size // num), "cycles")

    def _is_data(self, tensor: Tensor) -> bool:
        """Return whether a tensor comes from the batch. Large ones are not followed, and are taken for activations."""
        if isinstance(tensor, Parameter) or is_lazy(tensor):
            return False
        if tensor.numel() > _MAX_ELEMENTS:
            return True
        return bool(self._data.get(tensor) or self.owners.table.get(tensor))

    def _note_data(self, name: str, operands: Sequence[Any], result: Any) -> None:
        """Mark small results without a gradient that depend on the values of activations."""
        for each in result if isinstance(result, tuple) else (result,):
            if type(each) is not Tensor or each.numel() > _MAX_ELEMENTS:
                continue
            if each.requires_grad:  # a parameter may scale such a result
                self._data.set(each, (not each.ndim and any(self._data.among(operands))) or None)
                continue
            read = operands[:1] if name == "to" or name.endswith("_as") else operands
            if name.startswith("new") or name.endswith("_like"):
                read = ()
            if any(isinstance(x, Tensor) and (x.grad_fn or self._is_data(x)) for x in read):
                self._data.set(each, True)

    def _count_in(self, name: str, args: Sequence[Any]) -> Formula | None:
        """Return the formula of a count that a collective is about to sum or gather."""
        source = args[0] if name == "all_reduce" else args[-1]
        if name not in _COLLECTIVES or not isinstance(source, Tensor):
            return None
        count = self.formula(source) if source.numel() == 1 else self.formulas.get(source)
        return None if count is None or count.has_graph else count

    def _note_collective(
        self, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any], count: Formula | None
    ) -> None:
        """End the trace of what a collective writes, but follow a count as if all ranks had the same batch."""
        if "functional" in function.__module__:  # its result is a new tensor
            return
        for each in pytree.tree_leaves(kwargs.get("gather_list") or args[0]):
            self.owners.assign(each, None)
            self.formulas.set(each, None)
            self._data.set(each, each.numel() > 1 and count is None)
            if count is not None:
                is_sum = name_of(function) == "all_reduce" and kwargs["op"] == dist.ReduceOp.SUM
                copies = partial(
                    _copies, each.shape, dist.get_world_size(kwargs["group"]) ** is_sum
                )
                spec = pytree.tree_structure(((count,), {}))
                self._end(Operation(each, function=copies, arguments=[count], spec=spec), each)

    def _note_mixed(self, name: str, result: Any) -> None:
        """Note that a statistic of the batch enters the elements of samples."""
        if is_plain(result) and is_elementwise(name):
            self.owners.assign(result, constant(SEVERAL))
            self.formulas.set(result, None)

    def _guarded(self, function: Callable[..., _Result], *args: Any) -> _Result | None:
        try:
            return function(*args)
        except Exception as error:  # such as a tensor subclass that lacks an operation
            self.error = error.with_traceback(None)
            return None

    def _note(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        operands: Sequence[Any],
        result: Any,
    ) -> None:
        if name in _SUMS and args and self._sum(name, args, kwargs, result):
            return
        if name in _PAIRWISE and self._compares_with_keys(operands, result):
            self.owners.assign(result, constant(SEVERAL))
        elif parents := self.owners.table.among(operands):
            self.owners.note(name, function, args, kwargs, parents, result)
            if name in _LINEAR and isinstance(result, Tensor) and result.requires_grad:
                self._note_factors(name, args, kwargs, operands, result)
            else:
                self._scales.set(result, None)  # it may have changed in place
        elif name == "embedding" and result.grad_fn is not None:
            self.lookups.add(result.grad_fn)

    def _note_factors(
        self,
        name: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        operands: Sequence[Any],
        result: Tensor,
    ) -> None:
        """Note the masks and numbers by which elements are multiplied before they are summed."""
        tensors = [each for each in operands if isinstance(each, Tensor)]
        masks = [each for each in tensors if not each.requires_grad]
        if name == "mul" and len(masks) == 1:
            self.masks.set(result, partial(nonzero_or_kept, mask=masks[0]))
        elif name == "sum" and args[0].ndim == 2 and result.ndim == 1:  # of each sample's tokens
            counts = self._targets_in(args[0]).sum(dims_of(name, args, kwargs))
            self.masks.set(result, lambda _: counts)
        first, *others = (self._scales.get(x) or [] for x in tensors if x.requires_grad)
        own = scales_of(name, args, self._is_number)
        self._scales.set(result, (first + own or None) if all(x == first for x in others) else None)

    def _targets_in(self, elements: Tensor) -> Tensor:
        return (self.masks.get(elements) or torch.Tensor.bool)(elements.detach())

    def _is_number(self, value: Any) -> bool:
        is_scalar = isinstance(value, Tensor) and value.numel() == 1 and not value.requires_grad
        return is_scalar and not self._is_data(value)

    def _compares_with_keys(self, operands: Sequence[Any], result: Tensor) -> bool:
        """Return whether a product pairs the samples with keys that have no gradient, which no probe can follow."""
        is_square = is_plain(result) and result.shape == (self.num_samples,) * 2
        keys = [x for x in operands if isinstance(x, Tensor) and not x.requires_grad]
        is_data = any(
            not isinstance(x if base_of(x) is None else base_of(x), Parameter) for x in keys
        )
        return is_square and self.num_samples > 1 and result.requires_grad and is_data

    def _sum(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> bool:
        """Note a reduction as a term if it spans the batch."""
        elements = args[0]
        if not is_plain(elements) or not elements.ndim or result.numel() > _MAX_ELEMENTS:
            return False
        ids = self.owners.ids(elements)
        dims = dims_of(name, args, kwargs)
        kept = [dim for dim, size in enumerate(elements.shape) if dim not in dims and size != 1]
        if kept:
            is_term = ids is not None and ids.numel() > 1 and all(ids.shape[k] == 1 for k in kept)
        elif ids is not None:
            is_term = not self.is_of_one_sample(ids)
        elif elements.requires_grad:
            is_term = not is_of_parameters(elements)
        else:
            is_term = name != "mean" and self._is_data(elements)  # a count
        if not is_term:
            return False
        values = elements != 0 if name == "count_nonzero" else elements
        mass = 1.0 if name == "mean" else None
        term = self.add_term(result, values, ids, mass, kept)
        term.edges = edges_of([elements])
        term.reducer = result.grad_fn
        term.is_ragged = self.owners.is_ragged([elements])
        term.is_selected = self.owners.is_selected([elements])
        return True

    def _begin(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        operands: Sequence[Any],
    ) -> Operation | None:
        """Read the operands of a call that extends a formula, before it may change them in place."""
        tensors = [each for each in operands if isinstance(each, Tensor)]
        if not all(is_plain(each) and each.numel() <= _MAX_ELEMENTS for each in tensors):
            return None
        owners = {sole_owner(self.owners.ids(each)) for each in tensors} - {None}
        if len(owners) < 2 and not self.formulas.among(tensors):
            return None  # the sum still belongs to one sample
        flat, spec = pytree.tree_flatten((tuple(args), dict(kwargs)))
        arguments = [
            self._operand(each, k > 0 and name in _INDEXING) for k, each in enumerate(flat)
        ]
        base = base_of(tensors[0]) if function.__name__.endswith("_") else None
        if base is not None and base.numel() <= _MAX_ELEMENTS and not base.requires_grad:
            # `terms[k] += term` gives the buffer a graph through a view, before it assigns the sum.
            self.formulas.set(base, Formula(base.clone(), has_graph=True))
        return Operation(tensors[0], name=name, function=function, arguments=arguments, spec=spec)

    def _end(self, operation: Operation, result: Any) -> None:
        name = operation.name
        operands = operation.operands
        if name in _CONVERSIONS and isinstance(result, (int, float)) and not operands[0].has_graph:
            self.reads.append((result, operands[0]))
        if not is_plain(result) or result.numel() > _MAX_ELEMENTS:
            return
        value = result.detach().clone()
        has_graph = any(each.has_graph for each in operands)
        formula: Formula
        if name in ("detach", "data") and has_graph:  # as for a log, which must not keep the graph
            formula = Formula(value, is_data=True)
        else:
            formula = replace(operation, value=value, node=result.grad_fn, has_graph=has_graph)
        self.formulas.set(result, formula)
        self.owners.assign(result, None)

    def _operand(self, value: Any, may_be_index: bool) -> Any:
        """Return a formula for a tensor, or a copy of an index; evaluating must not touch the step's tensors."""
        if not isinstance(value, Tensor):
            return value
        is_index = may_be_index and not value.is_floating_point()
        return value.clone() if is_index else self.formula(value)


def _copies(shape: torch.Size, scale: int, count: Tensor) -> Tensor:
    return scale * count.flatten().repeat(shape.numel() // count.numel()).view(shape)


def edges_of(
    tensors: Sequence[Any], dim: int | None = None
) -> list[tuple[GradientEdge, int | None]]:
    """Return where tensors are in the graph, for :attr:`Term.edges`."""
    trained = [each for each in tensors if getattr(each, "grad_fn", None) is not None]
    return [(GradientEdge(each.grad_fn, each.output_nr), dim) for each in trained]


def is_plain(value: Any) -> bool:
    """Return whether a value is a real, dense tensor that is not sharded."""
    is_tensor = isinstance(value, Tensor) and not hasattr(value, "device_mesh")
    return (
        is_tensor and value.layout == torch.strided and not (value.is_nested or value.is_complex())
    )
