"""Trace which sample each element of a tensor belongs to, through torch calls.

Layers end the trace: the model's outputs get their owners when they meet the targets.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._capture.indexing import selects
from lightning_sgd._capture.owners import Layouts, Owners, TensorTable, merged, reduced
from lightning_sgd._capture.rules import Call, rule_of
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.samples import packed_lengths

_MAX_INPUTS = 2


def results_of(name: str, args: Sequence[Any], result: Any) -> Sequence[Any]:
    """Return what a call has computed or assigned to; nothing unless that begins with a tensor."""
    if name == "setitem":
        results = args[:1]
    elif isinstance(result, (tuple, list)):
        results = result
    else:
        results = (result,)
    return results if args and results and isinstance(results[0], Tensor) else ()


def trace(call: Call) -> list[Owners | None]:
    """Apply the rule of a call, and return the owners of each result."""
    rule = rule_of(call.name)
    compute = None if rule is None else rule(call)
    if compute is None:
        return [None] * len(call.results)
    if len(call.results) > 1:
        compute = cache(compute)
    is_ragged = call.name in ("getitem", "masked_select") and selects(*call.args[:2])
    found: list[Owners | None] = []
    for k, result in enumerate(call.results):
        if isinstance(result, Tensor) and not result.is_nested:
            found.append(Owners(result, partial(_part, compute, k), call.parents, is_ragged))
        else:
            found.append(None)
    first = found[0]
    if first is not None:
        first.is_selected |= is_ragged or call.name in ("index_select", "take")
        if call.name in ("setitem", "stack"):  # the result has places of its own
            target = call.owners_of(call.args[0])
            first.is_selected = target is not None and target.is_selected
    return found


def _part(compute: Callable[[], Any], position: int) -> Any:
    found = compute()
    return found[position] if isinstance(found, (tuple, list)) else found


class OwnerTracer:
    """Follow the tensors of a batch through a training step.

    Attributes:
        rows: 0 to b − 1, on the host.
        inputs: The first traced tensors that entered the model.
    """

    def __init__(self, batch: Any, num_samples: int, layouts: Layouts) -> None:
        self.rows = torch.arange(num_samples, device="cpu")
        self.table: TensorTable[Owners] = TensorTable()
        self.inputs: list[Owners] = []
        self.ragged = [ids for _, ids in layouts.values()]
        packed = cache(partial(_packed_ids, batch, num_samples))
        for place, tensor in tensors_in(batch).items():
            if tensor.layout != torch.strided or tensor.is_nested:
                continue
            rule: Callable[[], Tensor | None] | None = None
            if place in layouts:
                shape, ids = layouts[place]
                rule = ids.detach if shape == tensor.shape else None
            elif tensor.shape[:1] == (num_samples,):
                rule = partial(self.rows.view, -1, *[1] * (tensor.ndim - 1))
            elif tensor.ndim == 2 and len(tensor) == 1:
                rule = packed
            if rule is not None:
                is_ragged = place in layouts and layouts[place][1].numel() != num_samples
                self.table.set(tensor, Owners(tensor, rule, (), is_ragged))

    def ids(self, tensor: Any) -> Tensor | None:
        """Return the owners of a tensor, if it is traced."""
        owners = self.table.get(tensor)
        return None if owners is None else owners.ids()

    def is_ragged(self, operands: Sequence[Any]) -> bool:
        """Return whether a mask or the collate function gave the samples different numbers of elements."""
        return any(each.is_ragged for each in self.table.among(operands))

    def is_selected(self, operands: Sequence[Any]) -> bool:
        """Return whether an index has picked the elements of any operand."""
        return any(each.is_selected for each in self.table.among(operands))

    def assign(self, tensor: Tensor, ids: Tensor | None, operands: Sequence[Any] = ()) -> None:
        """Set the owners of a tensor that was computed from ``operands``."""
        parents = self.table.among(operands)
        self.table.set(tensor, None if ids is None else Owners(tensor, ids.detach, parents))

    def are_rows(self, ids: Tensor) -> bool:
        """Return whether row i belongs to sample i, as far as that is known without waiting for a device."""
        is_column = ids.shape[:1] == (ids.numel(),) == self.rows.shape
        return is_column and ids.is_cpu and torch.equal(ids.flatten(), self.rows)

    def inputs_have_rows(self) -> bool:
        """Return whether no input of the model is known to have its samples reordered or in another dimension."""
        found = (ids for each in self.inputs if (ids := each.ids()) is not None)
        return all(self.are_rows(ids.cpu()) for ids in found if ids.numel() == len(self.rows))

    def note(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        parents: Sequence[Owners],
        result: Any,
    ) -> None:
        """Pass the owners of a call's traced operands, its ``parents``, on to its result."""
        results = results_of(name, args, result)
        first = self.table.get(args[0]) if args else None
        if not results or (name == "setitem" and self.table.get(args[2]) is None):
            return
        found = trace(Call(name, function, args, kwargs, results, parents, self.table.get))
        if found[0] is None and len(self.inputs) < _MAX_INPUTS and first is not None:
            self.inputs.append(first)
        for each, owners in zip(results, found, strict=True):
            self.table.set(each, owners)
            if owners is not None and name == "mean" and each.requires_grad:
                owners.span *= args[0].numel() // max(1, each.numel())

    def of_loss(self, operands: Sequence[Any], shape: torch.Size, dim: int | None) -> Tensor | None:
        """Return the owners of an unreduced loss, whose function reduces ``dim`` of its operands, if it has one."""
        traced = self.table.among(operands)
        if dim is None:
            return merged(traced)
        if alike := [each for each in traced if each.shape == shape]:
            return merged(alike)
        ids = merged([each for each in traced if len(each.shape) == len(shape) + 1])
        return None if ids is None else reduced(ids, [dim]).squeeze(dim)


def _packed_ids(batch: Any, num_samples: int) -> Tensor | None:
    lengths = packed_lengths(batch)
    is_packed = lengths is not None and len(lengths) == num_samples
    return torch.repeat_interleave(lengths.cpu()) if lengths is not None and is_packed else None
