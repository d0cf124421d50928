"""Measure how much the inputs of layers and the outputs of a model vary between the samples of one batch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd._capture.torch_internals import without_modes
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.devices import with_generator
from lightning_sgd.callbacks.rank_monitor.feature_hooks import Call
from lightning_sgd.callbacks.rank_monitor.layer_graph import LayerGraph
from lightning_sgd.callbacks.rank_monitor.layers import Layer, is_readable
from lightning_sgd.callbacks.rank_monitor.outputs import OutputReader
from lightning_sgd.callbacks.rank_monitor.readings import Calls, Reading, combine_calls
from lightning_sgd.callbacks.rank_monitor.structure import Structure
from lightning_sgd.callbacks.rank_monitor.summaries import (
    MARGIN,
    ROUNDING,
    Origin,
    collapse_limit,
    download,
)
from lightning_sgd.callbacks.rank_monitor.verdict import OutputRank
from lightning_sgd.functional.spectra.features import variation_between_samples


class Observation(NamedTuple):
    """One batch.

    Attributes:
        readings: The finite inputs by layer, in the order of the first calls.
        outputs: The finite outputs by name.
        own_outputs: The name of each layer's output.
        ranks: The ranks of the outputs, by last layer.
        structure: The ends of the model; ``None`` in validation.
        limit: The variation below which these features have collapsed.
        has_equal_samples: Whether the batch holds copies of one sample.
        shared: For each tensor of the batch, the value that all samples share; ``None`` if they differ.
    """

    readings: dict[str, Reading]
    outputs: dict[str, Reading]
    own_outputs: dict[str, str]
    ranks: dict[str, OutputRank]
    structure: Structure | None
    limit: float
    has_equal_samples: bool
    shared: dict[str, Tensor | None]

    def reading(self, name: str) -> Reading:
        """Return an input or an output."""
        return self.readings[name] if name in self.readings else self.outputs[name]

    def pooled(self, earlier: Observation) -> Observation:
        """Return what this batch and an earlier one show together, at the same weights."""
        shared = dict.fromkeys(self.shared)
        for place, value in self.shared.items():
            other = earlier.shared.get(place)
            if value is not None and other is not None and torch.equal(value, other):
                shared[place] = value
        return self._replace(
            readings={k: x.pooled(earlier.readings.get(k)) for k, x in self.readings.items()},
            outputs={k: x.pooled(earlier.outputs.get(k)) for k, x in self.outputs.items()},
            ranks={},  # each batch has its own
            shared=shared,
        )


class VariationReader:
    """Reduce the inputs of ``layers`` in one batch to a few numbers each, on their device.

    Args:
        layers: The trainable layers, by name.
        graph: The graph of this step; ``None`` in validation.
        outputs: Reads the outputs of the same batch.
    """

    def __init__(
        self,
        layers: Mapping[str, Layer],
        graph: LayerGraph | None,
        outputs: OutputReader,
        *,
        batch: Any,
        batch_size: int | None,
        device: torch.device,
    ) -> None:
        self.layers = layers
        self.outputs = outputs
        self._graph = graph
        self._batch_size = batch_size
        self._calls: dict[str, Calls] = {}
        self._random_states = {device: _random_state(device)}
        self._unseen_last_layer: str | None = None
        self._has_bfloat16 = False
        tensors = {".".join(place): x for place, x in tensors_in(batch).items() if _is_dense(x)}
        self._largest = max(tensors, key=lambda place: tensors[place].numel(), default=None)
        self._columns = {k: x.detach() for k, x in tensors.items() if x.shape[:1] == (batch_size,)}
        self._is_shared = {k: download((x == x[:1]).all()) for k, x in self._columns.items()}

    def read(self, call: Call) -> None:
        """Add a call of a layer."""
        if self._graph is not None:
            self._graph.add(call)
        x = call.features
        origin = Origin.of(call.input)
        self._has_bfloat16 |= x.dtype == torch.bfloat16
        if not self._calls and origin is Origin.DATA:
            self._random_states.clear()  # noise so far, as in diffusion, is part of the input
        if call.name not in self._calls:
            self._calls[call.name] = Calls(is_noisy=self._has_drawn(x.device))
        self._calls[call.name].add(x, origin, call.layer.sample_dim(x, self._batch_size))

    def read_loss(self, output: object) -> None:
        """Look for last layers that were not seen, if the step has returned a loss with its graph."""
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if self._graph is not None and isinstance(loss, Tensor):
            with without_modes():
                self._unseen_last_layer = self._graph.find_unseen(loss)

    def finish(self) -> Observation:
        """Return what the batch has shown; wait for the device first."""
        limit = collapse_limit(self._has_bfloat16)
        readings = combine_calls(self._calls, limit)
        outputs = self.outputs.readings(limit)
        is_varying = any(x.knows_samples and not x.is_below(limit) for x in readings.values())
        shared = {k: x[0] if self._is_shared[k] else None for k, x in self._columns.items()}
        # The largest tensor is rarely the labels.
        has_equal_inputs = self._batch_size != 1 and shared.get(self._largest or "") is not None
        sizes = {self.outputs.sizes[name] for name, x in outputs.items() if x.is_below(limit)}
        return Observation(
            readings=readings,
            outputs=outputs,
            own_outputs=self.outputs.own_outputs,
            ranks=self.outputs.ranks(),
            structure=self._structure(readings),
            limit=ROUNDING if self._varies_little(sizes, limit) else limit,
            has_equal_samples=has_equal_inputs and not is_varying,
            shared=shared,
        )

    def _structure(self, readings: dict[str, Reading]) -> Structure | None:
        if self._graph is None:
            return None
        # In a reentrant checkpoint or a recurrent loop, the graph may show no last layer.
        last_layers = self._graph.last_layers or list(self._calls)[-1:]
        data_layers = [name for name, x in readings.items() if x.origin is Origin.DATA]
        heads = self.outputs.find_heads(last_layers)
        return Structure(last_layers, self._unseen_last_layer, data_layers, heads)

    def _varies_little(self, sizes: set[int], limit: float) -> bool:
        """Return whether a tensor of the batch has one of these sizes and hardly varies, as 1000 ± 1 does."""
        return any(
            0 < variation_between_samples(x.reshape(len(x), -1), 0) < MARGIN * limit
            for x in self._columns.values()
            if x.numel() in sizes and is_readable(x)
        )

    def _has_drawn(self, device: torch.device) -> bool:
        """Return whether the default generator of a device has advanced within the model."""
        state = _random_state(device)
        return not torch.equal(state, self._random_states.setdefault(device, state))


def _random_state(device: torch.device) -> Tensor:
    if with_generator([device]):
        state: Tensor = torch.get_device_module(device).get_rng_state(device)
        return state
    return torch.get_rng_state()


def _is_dense(x: Tensor) -> bool:
    return x.layout == torch.strided and not x.is_nested and not x.is_meta
