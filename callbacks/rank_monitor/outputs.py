"""Read what a model puts out in one batch: the outputs of its last layers, and what modules make of them.

A module's output follows a layer if it depends on that layer's output, and has the same samples. That covers
activation functions, normalization and pooling, also inside the ``forward`` of a module that holds the layer. It leaves
out a vector with one sum or similarity for each sample, which may be constant by design.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from lightning_sgd.callbacks.rank_monitor.feature_hooks import Return
from lightning_sgd.callbacks.rank_monitor.layer_graph import LayerGraph
from lightning_sgd.callbacks.rank_monitor.layers import Layer, named_modules
from lightning_sgd.callbacks.rank_monitor.readings import Calls, Reading, combine_calls
from lightning_sgd.callbacks.rank_monitor.structure import Head
from lightning_sgd.callbacks.rank_monitor.summaries import MAX_ROWS, Origin, RowPicker, download
from lightning_sgd.callbacks.rank_monitor.verdict import OutputRank
from lightning_sgd.functional.spectra.features import choose_units, rank_and_variation

MAX_RANKED_LAYERS = 16
"""Last layers whose outputs get a rank; a mixture of experts may have hundreds."""


class _Source(NamedTuple):
    module: str
    layer: str


class _Layout(NamedTuple):
    shape: torch.Size
    sample_dim: int | None  # once the units come last

    def is_followed_by(self, x: Tensor) -> bool:
        """Return whether a tensor has this shape, or else also begins with the samples."""
        if x.shape == self.shape:
            return True
        is_reduced = x.ndim < 2 and x.numel() < self.shape.numel()
        return self.sample_dim == 0 and x.shape[:1] == self.shape[:1] and not is_reduced


class _Sample(NamedTuple):
    module: str
    rows: Tensor
    width: int


class OutputReader:
    """Read the outputs that earlier training steps have found, and let a training step find those of its own.

    Args:
        root: The module that holds the layers.
        layers: The trainable layers, by name.
        graph: The graph of this step; ``None`` in validation.
        known: The layer that each output follows, by the name of the output. If it is empty, a training step reads
            all outputs that may turn out to be the model's.
        ranked: The layers whose outputs get a rank.
        reads_all_layers: Whether to read the output of every layer too.

    Attributes:
        modules: The modules to observe, by name.
        own_outputs: The name of each layer's output.
        sizes: The number of elements of each output that was read.
    """

    def __init__(
        self,
        root: nn.Module,
        layers: Mapping[str, Layer],
        graph: LayerGraph | None,
        *,
        known: Mapping[str, str],
        ranked: list[str],
        reads_all_layers: bool,
        batch_size: int | None,
        picker: RowPicker,
    ) -> None:
        self._root = root
        self._layers = layers
        self._graph = graph
        self._known = known
        self._ranked = ranked[:MAX_RANKED_LAYERS]
        self._reads_all_layers = reads_all_layers
        self._batch_size = batch_size
        self._picker = picker
        self._names = {layer.module: name for name, layer in layers.items()}
        self._layouts: dict[str, _Layout] = {}  # of each layer's latest output
        self._sources: dict[str, _Source] = {}  # by output
        self._returned: set[str] = set()
        self._calls: dict[str, Calls] = defaultdict(Calls)
        self._may_be_losses: set[str] = set()
        self._samples: dict[str, _Sample] = {}
        self.own_outputs: dict[str, str] = {}
        self.sizes: dict[str, int] = {}
        self.modules = named_modules(root)
        if graph is None:
            names = {*known, *(name.rpartition("[")[0] for name in known)}
            wanted = layers.keys() if reads_all_layers else layers.keys() & known.values()
            own = {layers[name].module for name in wanted}
            self.modules = {k: x for k, x in self.modules.items() if k in names or x in own}

    def read(self, returned: Return) -> None:
        """Add what a module has returned."""
        self._returned.add(returned.name)
        if (layer := self._names.get(returned.module)) is not None:
            name, x = next(iter(returned.outputs.items()))
            self._read_layer(name, _Source(returned.name, layer), x)
            return
        for name, x in returned.outputs.items():
            graph = self._graph
            layer = self._known.get(name, "") if graph is None else graph.latest_layer(x)
            if layer not in self._layouts or not self._layouts[layer].is_followed_by(x):
                continue
            if returned.num_inputs > 1 or not self._holds(returned.module, layer):
                self._may_be_losses.add(name)
            self._add(name, _Source(returned.name, layer), x)

    def find_heads(self, last_layers: list[str]) -> dict[str, Head]:
        """Return the heads of a training step."""
        graph = self._graph
        assert graph is not None
        outputs: dict[str, list[str]] = {layer: [] for layer in last_layers}
        for name, (module, layer) in self._sources.items():
            if layer in last_layers or self._ends_network(module, layer):
                outputs.setdefault(layer, []).append(name)
        return {
            layer: Head(names, graph.entries(layer), graph.siblings(layer), graph.use(layer).value)
            for layer, names in outputs.items()
        }

    def readings(self, limit: float) -> dict[str, Reading]:
        """Return the readings by the name of the output; wait for the device first."""
        readings = combine_calls(self._calls, limit)
        # A hinge loss is zero for all samples of a good model.
        return {k: x for k, x in readings.items() if not (x.is_zero and k in self._may_be_losses)}

    def ranks(self) -> dict[str, OutputRank]:
        """Return the ranks of the outputs by layer; wait for the device first."""
        ranks = {}
        for layer, (module, rows, width) in self._samples.items():
            rank, _ = rank_and_variation(rows)
            has_one_top_unit = len(rows.argmax(1).unique()) == 1
            ranks[layer] = OutputRank(module, rank, width, len(rows), has_one_top_unit)
        return ranks

    def _read_layer(self, name: str, source: _Source, x: Tensor) -> None:
        layer = source.layer
        dim = self._layers[layer].dim
        if x.ndim < -dim:
            return
        features = self._layers[layer].units_last(x)
        sample_dim = self._layers[layer].sample_dim(features, self._batch_size)
        self._layouts[layer] = _Layout(x.shape, sample_dim)
        self.own_outputs[layer] = name
        if self._graph is not None:
            self._graph.add_output(layer, x, x.shape[dim])
        self._add(name, source, x)

        num_rows = min(x.numel() // x.shape[dim], MAX_ROWS)
        most_rows = len(self._samples[layer].rows) if layer in self._samples else 1
        if layer in self._ranked and num_rows > most_rows:
            rows = download(self._picker.pick(choose_units(features), MAX_ROWS))
            if len(rows) > 1:
                self._samples[layer] = _Sample(source.module, rows, x.shape[dim])

    def _add(self, name: str, source: _Source, x: Tensor) -> None:
        layer = source.layer
        # A module that runs after many layers, such as a shared activation, follows that of its latest call.
        if self._sources.pop(name, source) != source and not self._known:
            del self._calls[name]
        self._sources[name] = source
        is_wanted = self._reads_all_layers and self.own_outputs[layer] == name
        if self._known and self._known.get(name) != layer and not is_wanted:
            return
        shape, sample_dim = self._layouts[layer]
        if x.shape == shape:
            features = self._layers[layer].units_last(x)
        else:
            features = x.detach() if x.ndim > 1 else x.detach()[:, None]
        self._calls[name].add(features, Origin.LEARNED, sample_dim)
        self.sizes[name] = x.numel()

    def _holds(self, module: nn.Module, layer: str) -> bool:
        return any(part is self._layers[layer].module for part in module.modules())

    def _ends_network(self, path: str, layer: str) -> bool:
        """Return whether a module holds a layer, and was called by the step or the root, not by another part."""
        module = self.modules[path]
        if module in self._names or module is self._root:
            return False
        parts = path.split(".")
        parents = (".".join(parts[:length]) for length in range(1, len(parts)))
        return self._returned.isdisjoint(parents) and self._holds(module, layer)
