"""Find the model's outputs in the autograd graph of a loss, whatever code computed it.

The *model* is every layer, and everything that a layer's inputs are computed from. The rest of the graph is the loss
function. Each path from the loss to the model crosses that border once, so scaling row i of the gradients on the border
weights sample i exactly once. Terms of the parameters alone, such as an L2 penalty, never reach it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, Node

from lightning_sgd._capture.torch_internals import output_metadata

# Nodes, by their names. Checkpointed and compiled regions hide their layers.
_LAYER = re.compile(r"([Mm]m|[Mm]v|Linear)Backward|Convolution|Rnn|Checkpoint|Compiled")
_LOOKUP = re.compile(r"Embedding|Index|Gather")
_BROADCAST = re.compile(r"Expand|Repeat")
_ADDITIVE = re.compile(r"(Add|Sub|Stack|Cat)Backward")
_RESHAPING = re.compile(r"View|Reshape|ToCopy")

_MAX_PENALTY_NODES = 12
_RAGGED = torch.Size([-1, -2])  # for nested tensors: several elements, but no rows


class LossGraph:
    """The border between the model and the loss function.

    Args:
        num_samples: Rows of the batch [b].
        weighted: Nodes of the terms that have their weights already.

    Attributes:
        data: The nodes that depend on the batch, inputs first, each with those of its inputs that do.
        layers: Those of them that are layers.
        border: For each node of the loss function, the positions of its inputs that come from the model in rows.
        outputs: Outputs of the last layers.
        is_complete: Whether every gradient that depends on the batch is weighted or crosses ``border``.
    """

    def __init__(
        self, loss: Tensor, num_samples: int, weighted: AbstractSet[Node] = frozenset()
    ) -> None:
        assert loss.grad_fn is not None
        self.num_samples = num_samples
        self._one = torch.ones_like(loss)
        self.root = GradientEdge(loss.grad_fn, loss.output_nr)
        if "DDPSink" in self.root.node.name():  # its backward pass may start a collective
            self.root = _edges(self.root.node)[loss.output_nr]
        self.is_complete = True
        self.data: dict[Node, dict[int, GradientEdge]] = {}
        self.layers: set[Node] = set()
        self._affine: list[Node] = []  # apply other parameters, such as a learned temperature
        nodes = _inputs_first(self.root.node, weighted)
        for node in nodes:
            if node not in weighted:
                self._classify(node)
        self.reached = weighted & set(nodes)
        known = _ancestors(self.reached) if self.data else set()
        self._model = known | _ancestors(self.layers)
        for (
            node,
            inputs,
        ) in self.data.items():  # a linear layer flattens positions, and restores them
            if _RESHAPING.search(node.name()) and inputs and inputs[0].node in self._model:
                self._model |= set() if self.has_rows(inputs[0]) else {node}
        edges = dict.fromkeys(edge for _, _, edge in self._crossings() if edge.node not in known)
        inner = self._inner(list(edges)) if len(edges) > 1 else set()
        self.outputs = [edge for edge in edges if edge.node not in inner]
        # Scores come from below such parameters, where gradients still differ by sample; weights go above them.
        self._model |= _ancestors(self._affine, self._model)
        self.border: dict[Node, list[int]] = {}
        for node, k, edge in self._crossings():
            if self.has_rows(edge):
                self.border.setdefault(node, []).append(k)
            else:
                self.is_complete = False
        self.is_complete &= self.root.node not in self._model or self.root.node in weighted

    def gradients(
        self, edges: list[GradientEdge], create_graph: bool = False
    ) -> tuple[Tensor, ...]:
        """Differentiate the loss, and keep its graph."""
        if not edges:  # which older releases of torch reject
            return ()
        return torch.autograd.grad([self.root], edges, [self._one], True, create_graph)

    def couples_samples(self) -> bool:
        """Return whether the gradients of some samples depend on the outputs of others: a Hessian-vector product."""
        last = list(filter(self.has_rows, self.outputs))
        num = self.num_samples
        try:
            grads = [each.reshape(num, -1) for each in self.gradients(last, create_graph=True)]
            probe = torch.stack([each[::3].float().square().sum() for each in grads]).sum()
            products = torch.autograd.grad(probe, last, retain_graph=True, allow_unused=True)
        except RuntimeError:  # the loss is linear, or has no second derivative
            return False
        rows = [each.reshape(num, -1) for each in products if each is not None]
        return any(bool((each[k::3].abs() > 0).any()) for each in rows for k in (1, 2))

    def has_ambiguous_rows(self) -> bool:
        """Return whether an output may as well have the shape (time, batch, features)."""
        square = self.num_samples, self.num_samples
        return self.num_samples > 1 and any(_shape(edge)[:-1] == square for edge in self.outputs)

    def _classify(self, node: Node) -> None:
        inputs = _edges(node)
        data = {k: edge for k, edge in inputs.items() if edge.node in self.data}
        if not data and not _reads_data(node, list(inputs.values())):
            return
        self.data[node] = data
        if not data or _LAYER.search(node.name()):
            self.layers.add(node)
        elif len(data) < len(inputs):
            shapes = map(_shape, data.values())
            if any(each.numel() > 1 or each[:1] == (self.num_samples,) for each in shapes):
                self._affine.append(node)
            elif not _ADDITIVE.match(node.name()):
                self.is_complete = False  # a parameter scales a loss that is reduced already

    def _crossings(self) -> list[tuple[Node, int, GradientEdge]]:
        """Return the inputs of the loss function's nodes that come from the model."""
        nodes = [node for node in self.data if node not in self._model]
        inputs = [(node, k, edge) for node in nodes for k, edge in self.data[node].items()]
        return [each for each in inputs if each[2].node in self._model]

    def _inner(self, edges: list[GradientEdge]) -> set[Node]:
        """Return the nodes from which a later layer computes one of some tensors."""
        layers = _ancestors(edge.node for edge in edges) & self.layers
        return _ancestors(before for node in layers for before in _inputs(node))

    def has_rows(self, edge: GradientEdge) -> bool:
        """Return whether a tensor has one row per sample, or is such a tensor flattened."""
        shape = _shape(edge)
        num = self.num_samples
        if num == 1 or shape[:1] == (num,):
            return True
        source = self.data[edge.node].get(0)
        is_reshaped = shape.numel() % num == 0 and _RESHAPING.search(edge.node.name())
        return bool(is_reshaped) and source is not None and self.has_rows(source)


def is_of_parameters(tensor: Tensor) -> bool:
    """Return whether a few operations compute a tensor from parameters alone, as for a penalty."""
    if tensor.grad_fn is None:
        return isinstance(tensor, nn.Parameter)
    stack = [tensor.grad_fn]
    for _ in range(_MAX_PENALTY_NODES):
        inputs = list(_edges(node := stack.pop()).values())
        if _reads_data(node, inputs):
            return False
        stack += [edge.node for edge in inputs]
        if not stack:
            return True
    return False


def was_shaped(graph: LossGraph, edge: GradientEdge, shape: tuple[int, ...]) -> bool:
    """Return whether a tensor is reshaped from one with these leading dimensions."""
    source = graph.data.get(edge.node, {}).get(0)
    if source is None or not _RESHAPING.search(edge.node.name()):
        return False
    return _shape(source)[: len(shape)] == shape or was_shaped(graph, source, shape)


def _reads_data(node: Node, inputs: list[GradientEdge]) -> bool:
    """Return whether a node that has only parameters as differentiable inputs applies them to the batch.

    The graph omits tensors that need no gradient, so the batch shows only in the operation: a layer with such an input,
    a lookup, or a broadcast along a new first dimension.
    """
    if hasattr(node, "variable"):
        return not isinstance(node.variable, nn.Parameter) and node.variable.numel() > 1
    name = node.name()
    has_constant = len(inputs) < len(node.next_functions)
    if _LOOKUP.search(name) or (has_constant and _LAYER.search(name)):
        return True
    if not has_constant and not _BROADCAST.search(name):
        return False
    shape = _shape(GradientEdge(node, 0))
    return shape.numel() > 1 and all(
        len(each) < len(shape) or each[0] == 1 < shape[0] for each in map(_shape, inputs)
    )


def metadata_of(edge: GradientEdge) -> Any:
    """Return the shape and dtype of the tensor at an edge."""
    return output_metadata(edge.node)[edge.output_nr]


def _shape(edge: GradientEdge) -> torch.Size:
    metadata = metadata_of(edge)
    return _RAGGED if metadata.is_nested_tensor else torch.Size(metadata.shape)


def _edges(node: Node) -> dict[int, GradientEdge]:
    """Return the differentiable inputs of a node, by position."""
    inputs = enumerate(node.next_functions)
    return {k: GradientEdge(before, number) for k, (before, number) in inputs if before is not None}


def _inputs(node: Node) -> list[Node]:
    return [before for before, _ in node.next_functions if before is not None]


def _ancestors(nodes: Iterable[Node], known: AbstractSet[Node] = frozenset()) -> set[Node]:
    """Return the nodes and all that they are computed from, without entering ``known``."""
    found = set()
    stack = list(nodes)
    while stack:
        node = stack.pop()
        if node not in found and node not in known:
            found.add(node)
            stack += _inputs(node)
    return found


def _inputs_first(root: Node, ends: AbstractSet[Node]) -> list[Node]:
    """Sort a graph topologically, without going beyond ``ends``."""
    order = []
    seen = set()
    stack = [(root, False)]
    while stack:
        node, is_done = stack.pop()
        if is_done:
            order.append(node)
        elif node not in seen:
            seen.add(node)
            stack.append((node, True))
            if node not in ends:
                stack += [(before, False) for before in _inputs(node)]
    return order
