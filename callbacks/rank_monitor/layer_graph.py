"""Find in the autograd graph of a training step which layers feed which, and whose outputs the model puts out.

The order of the calls would not do: a model may have several heads, and may call a side branch last.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd._capture.torch_internals import output_metadata
from lightning_sgd.callbacks.rank_monitor.feature_hooks import Call
from lightning_sgd.callbacks.rank_monitor.layers import Layer
from lightning_sgd.callbacks.rank_monitor.verdict import Use

USES = {
    "SoftmaxBackward0": Use.SOFTMAX,
    "LogSoftmaxBackward0": Use.SOFTMAX,
    "LogsumexpBackward0": Use.SOFTMAX,
    "NllLossBackward0": Use.LABELS,
    "NllLoss2DBackward0": Use.LABELS,
}
"""By the name of the node that an output reaches."""


class _Lineage(NamedTuple):
    """What a node of the graph depends on.

    Attributes:
        layers: One bit for each layer, in the order of their first calls.
        stray_uses: One bit for each use of a layer's parameter without a call of that layer.
        source: The layer whose output reaches the node with no other learned tensor mixed in, and its width.
    """

    layers: int = 0
    stray_uses: int = 0
    source: tuple[str, int] | None = None


class LayerGraph:
    """The dependencies between those of the trainable ``layers`` that were added so far."""

    def __init__(self, layers: Mapping[str, Layer]) -> None:
        self._uses: dict[str, Use] = {}
        self._names: list[str] = []
        self._bits: dict[str, int] = {}
        self._ancestors: dict[str, int] = defaultdict(int)
        self._hidden = 0  # the layers that feed one
        self._owners: dict[int, int] = defaultdict(int)  # by the `id` of a parameter
        self._layer_of = {
            id(param): name for name, layer in layers.items() for param in layer.module.parameters()
        }
        self._stray_uses: list[str] = []
        self._hidden_uses = 0  # those that feed a layer
        # A dictionary of the visited nodes would keep their saved tensors alive, so each node holds its own entry.
        self._key = object()

    @property
    def last_layers(self) -> list[str]:
        """The layers whose outputs enter no other layer."""
        return self._named(~self._hidden)

    def add(self, call: Call) -> None:
        """Add a call of a trainable layer."""
        if not torch.is_grad_enabled():
            return
        # The layer owns its weight only from here on, so that a head may share it with an embedding.
        lineage = self._lineage(call.input)
        self._ancestors[call.name] |= lineage.layers
        self._hidden |= lineage.layers
        self._hidden_uses |= lineage.stray_uses
        if call.name not in self._bits:
            self._bits[call.name] = 1 << len(self._names)
            self._names.append(call.name)
            for param in call.layer.module.parameters():
                self._owners[id(param)] |= self._bits[call.name]

    def add_output(self, name: str, output: Tensor, width: int) -> None:
        """Add the output of a layer."""
        node: Any = output.grad_fn
        if node is not None:
            node.metadata[self._key] = self._lineage(output)._replace(source=(name, width))

    def latest_layer(self, x: Tensor) -> str:
        """Return, of the layers on which a tensor depends, the one that began to run last; empty if there is none."""
        layers = self._lineage(x).layers
        return self._names[layers.bit_length() - 1] if layers else ""

    def find_unseen(self, loss: Tensor) -> str | None:
        """Return a layer that was never added, and that feeds the loss but no added layer."""
        uses = self._lineage(loss).stray_uses & ~self._hidden_uses
        names = (name for index, name in enumerate(self._stray_uses) if uses >> index & 1)
        return next((name for name in names if name not in self._bits), None)

    def use(self, name: str) -> Use:
        """Return what the step does with the output of a layer."""
        return self._uses.get(name, Use.OTHER)

    def entries(self, name: str) -> list[str]:
        """Return the first layers on the paths that lead to a layer."""
        return [each for each in self._named(self._family(name)) if not self._ancestors[each]]

    def siblings(self, name: str) -> list[str]:
        """Return the last layers that share an earlier layer with this one, and do not depend on it."""
        own = self._bits.get(name, 0)
        others = (each for each in self.last_layers if not self._family(each) & own)
        return [each for each in others if self._family(each) & self._family(name)]

    def _family(self, name: str) -> int:
        return self._ancestors[name] | self._bits.get(name, 0)

    def _named(self, layers: int) -> list[str]:
        return [name for name, bit in self._bits.items() if layers & bit]

    def _lineage(self, x: Tensor) -> _Lineage:
        """Visit the nodes that no earlier search has reached, each after its parents."""
        nodes: list[Any] = [x.grad_fn]
        while nodes:
            node = nodes.pop()
            if self._known(node) is not None:
                continue
            parents = [parent for parent, _ in node.next_functions if parent is not None]
            known = [lineage for lineage in map(self._known, parents) if lineage is not None]
            if len(known) < len(parents):
                nodes += [node, *parents]
            else:
                node.metadata[self._key] = self._combine(node, known)
        return self._known(x.grad_fn) or _Lineage()

    def _known(self, node: Any) -> _Lineage | None:
        if node is None:
            return _Lineage()
        if node.next_functions or not hasattr(node, "variable"):
            lineage: _Lineage | None = node.metadata.get(self._key)
            return lineage
        key = id(node.variable)
        if key in self._owners or key not in self._layer_of:
            return _Lineage(self._owners.get(key, 0))
        self._stray_uses.append(self._layer_of[key])
        return _Lineage(stray_uses=1 << (len(self._stray_uses) - 1))

    def _combine(self, node: Any, parents: list[_Lineage]) -> _Lineage:
        layers = 0
        stray_uses = 0
        for parent in parents:
            layers |= parent.layers
            stray_uses |= parent.stray_uses
        source = parents[0].source if parents else None
        if source is None:
            return _Lineage(layers, stray_uses)
        joins_views = node.name() == "CatBackward0" and all(x.source == source for x in parents)
        if len(parents) > 1 and not joins_views:
            return _Lineage(layers, stray_uses)

        name, width = source
        if node.name() in USES and self.use(name) is not Use.LABELS:
            parent, index = node.next_functions[0]
            if width in output_metadata(parent)[index].shape[1:]:
                self._uses[name] = USES[node.name()]
        return _Lineage(layers, stray_uses, source)
