"""Backpropagate from the terms of some samples, to see where their gradients go.

The nodes of the graph are called directly. Autograd's engine would also run the hooks of the user, of other monitors
and of DDP, and the real backward pass must find everything as it was.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, TypeAlias, TypeVar

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge, Node

from lightning_sgd._capture import torch_internals as internals
from lightning_sgd._capture.loss_formula import Term
from lightning_sgd._capture.loss_graph import LossGraph, metadata_of
from lightning_sgd._tensors.devices import upload

Credited: TypeAlias = Mapping[Term, Tensor]
"""The owners of the elements of each term."""

# Batch normalization mixes samples by design, and fused recurrent kernels write to their workspace.
_OPAQUE = re.compile(r"BatchNorm|Rnn|Lstm|Gru")
_MOVES = re.compile(r"View|Reshape|ToCopy|Slice|Clone|Transpose|Permute")
_MAX_EXACT = 2**12
_Summary = TypeVar("_Summary")


class GradientProbe:
    """Probes of one graph, before its backward pass.

    Args:
        lookups: Embeddings of indices that do not come from the batch, such as positions; all samples share them.
        skips_negatives: Follow only the logit of each row's target, in terms whose targets are not from the batch. With
            in-batch negatives, that is the similarity of the row's own pair.
    """

    def __init__(
        self,
        graph: LossGraph,
        lookups: AbstractSet[Node] = frozenset(),
        *,
        skips_negatives: bool = False,
    ) -> None:
        self._skips_negatives = skips_negatives
        self._graph = graph
        self._shared = set(lookups)
        self._sees_hooks = not internals.missing(internals.UNPACK_HOOK)
        for node, inputs in graph.data.items():
            # What has no graph, such as the output of a frozen embedding, may come from the batch.
            adds_data = node.name().startswith("AddBackward") and (None, 0) in node.next_functions
            if inputs and not adds_data and all(x.node in self._shared for x in inputs.values()):
                self._shared.add(node)

    def separates(self, credited: Credited, num_layers: float) -> bool:
        """Return whether no activation within ``num_layers`` of the loss gets gradients from both halves of a batch."""
        edges = [edge for term in credited for edge, _ in term.edges]
        if not num_layers and len(edges) == 1 and self._is_output(edges[0].node):
            return True
        for half in self._halves():
            ones = dict(self._flow(credited, half, num_layers, _supports))
            for edge, others in self._flow(credited, ~half, num_layers, _supports):
                pairs = zip(ones[edge], others, strict=True)
                if edge.node not in self._shared and all(bool((a & b).any()) for a, b in pairs):
                    return False
        return True

    def keeps_rows(self, credited: Credited, edges: Sequence[GradientEdge]) -> bool:
        """Return whether the gradients of each sample stay in its row of some outputs."""

        def rows(grad: Tensor) -> Tensor | None:
            num = self._graph.num_samples
            return None if grad.numel() % num else _any_nonzero(grad.reshape(num, -1), [1])

        return not any(
            edge in edges and (found is None or bool((found.cpu() & ~subset).any()))
            for half in self._halves()
            for subset in (half, ~half)
            for edge, found in self._flow(credited, subset, 0, rows)
        )

    def owners(self, credited: Credited, edges: Sequence[GradientEdge]) -> list[Tensor | None]:
        """Return the owners of the elements of outputs, one bit per pass."""
        rows = torch.arange(self._graph.num_samples, device="cpu")
        found: dict[GradientEdge, Tensor] = {}
        for bit in range((len(rows) - 1).bit_length()):
            for edge, support in self._flow(credited, (rows >> bit) % 2 == 1, 0, _nonzero):
                if edge in edges:
                    found[edge] = (support.int() << bit) + found.get(edge, 0)
        return [found.get(edge) for edge in edges]

    def _halves(self) -> list[Tensor]:
        rows = torch.arange(self._graph.num_samples, device="cpu")
        return [rows % 2 == 0, rows < len(rows) // 2]

    def _is_opaque(self, node: Any) -> bool:
        """Return whether calling a node could communicate, or is known to unpack a saved tensor by a hook."""
        if isinstance(node, BackwardCFunction) or _OPAQUE.search(node.name()):
            return True
        return self._sees_hooks and internals.has_unpack_hook(node)

    def _of_targets(self, grad: Tensor, term: Term, class_dim: int | None) -> Tensor:
        """Zero the gradient of all logits but the targets', if the negatives are skipped."""
        if not self._skips_negatives or class_dim is None or term.target is None:
            return grad
        classes = torch.arange(grad.shape[class_dim], device=grad.device)
        return grad * (term.target[..., None] == classes).movedim(-1, class_dim)

    def _is_output(self, node: Node) -> bool:
        while _MOVES.search(node.name()) and self._graph.data.get(node):
            node = self._graph.data[node][0].node
        return node in self._graph.layers

    def _flow(
        self,
        credited: Credited,
        subset: Tensor,
        num_layers: float,
        summarize: Callable[[Tensor], _Summary],
    ) -> Iterator[tuple[GradientEdge, _Summary]]:
        """Summarize the gradient of each activation from the terms of some samples.

        Gradients are freed as soon as autograd would free them, so this needs no more memory than a backward pass.
        """
        pending: dict[Node, dict[int, Tensor]] = {}
        budgets: dict[Node, float] = {}  # the layers that the gradient of a node may still pass

        def send(edge: GradientEdge, grad: Tensor, budget: float) -> None:
            outputs = pending.setdefault(edge.node, {})
            grad = _fitted_to(edge, grad)
            before = outputs.get(edge.output_nr)
            outputs[edge.output_nr] = grad if before is None else before + grad
            budgets[edge.node] = max(budget, budgets.get(edge.node, 0))

        def visit(node: Node) -> list[tuple[GradientEdge, _Summary]]:
            outputs = pending.pop(node)
            found = [
                (GradientEdge(node, k), summarize(grad.abs() if grad.is_complex() else grad))
                for k, grad in outputs.items()
            ]
            budget = budgets[node]
            if node in self._graph.layers:
                budget -= 1
            if budget >= 0:
                for edge, grad in self._input_gradients(node, outputs):
                    send(edge, grad, budget)
            return found

        for term, ids in credited.items():
            for edge, class_dim in term.edges:
                owners = ids if class_dim is None else ids.unsqueeze(class_dim)
                grad = _cotangent(edge, owners, subset, term)
                send(edge, self._of_targets(grad, term, class_dim), num_layers)
        for node in reversed(self._graph.data):
            if node in pending:
                yield from visit(node)

    def _input_gradients(
        self, node: Node, outputs: dict[int, Tensor]
    ) -> list[tuple[GradientEdge, Tensor]]:
        """Pass the gradients of a node's outputs on to those of its inputs that are activations."""
        inputs = self._graph.data[node]
        if not inputs or self._is_opaque(node):
            return []
        is_skipped = self._skips_negatives and node.name().startswith("LogSoftmax")
        grads = outputs if is_skipped else _backward(node, outputs)
        return [(inputs[position], grad) for position, grad in grads.items() if position in inputs]


def _nonzero(grad: Tensor) -> Tensor:
    return (grad > 0) | (grad < 0)  # NaN, as from 0 × ∞, is no evidence


def _any_nonzero(grad: Tensor, dims: list[int]) -> Tensor:
    return (
        (grad.amax(dims) > 0) | (grad.amin(dims) < 0) if grad.numel() else _nonzero(grad).any(dims)
    )


def _supports(grad: Tensor) -> list[Tensor]:
    """Return masks of where a gradient is nonzero. Two gradients are disjoint if any pair of their masks is."""
    if grad.ndim < 2 or grad.numel() <= _MAX_EXACT:
        return [_nonzero(grad)]
    last = grad.ndim - 1
    return [_any_nonzero(grad, [last]), _any_nonzero(grad, list(range(last)))]


def _cotangent(edge: GradientEdge, ids: Tensor, subset: Tensor, term: Term) -> Tensor:
    like = metadata_of(edge)
    device = term.value.device
    mask = upload(subset, device)[upload(ids, device)].to(like.dtype)
    # Equal values would cancel in a softmax.
    ramp = (
        torch.linspace(1, 2, like.shape[-1], dtype=like.dtype, device=device) if like.shape else 1
    )
    grad = mask * ramp
    return grad.expand(torch.broadcast_shapes(grad.shape, tuple(like.shape)))


def _backward(node: Any, outputs: Mapping[int, Tensor]) -> dict[int, Tensor]:
    """Return the dense gradients of a node's inputs by position, from those of its outputs."""
    device = next(iter(outputs.values())).device
    with torch.no_grad(), torch.autocast(device.type, enabled=False):
        grads = map(outputs.get, range(len(internals.output_metadata(node))))
        found = internals.call_unless_checkpointed(node, *grads)
    return {
        position: grad
        for position, grad in enumerate(found if isinstance(found, tuple) else [found])
        if grad is not None and grad.layout == torch.strided and not grad.is_nested
    }


def _fitted_to(edge: GradientEdge, grad: Tensor) -> Tensor:
    """Give a gradient the shape and the dtype of its activation, as autograd does."""
    like = metadata_of(edge)
    if not like.dtype.is_complex:
        grad = grad.real
    return grad.sum_to_size(like.shape).to(like.dtype)
