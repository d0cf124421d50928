"""Measure how much the inputs of layers vary between the samples of one batch, and find the model's last layers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd._capture.torch_internals import without_modes
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.devices import with_generator
from lightning_sgd.callbacks.rank_monitor.feature_hooks import Call
from lightning_sgd.callbacks.rank_monitor.layers import Layer
from lightning_sgd.callbacks.rank_monitor.summaries import (
    Origin,
    collapse_limit,
    download,
    is_sampled_call,
)
from lightning_sgd.functional.spectra.features import (
    range_between_samples,
    variation_between_samples,
)

MAX_RANGE = 0.1
"""Of a unit, relative to the largest feature. The sampled positions alone may be all padding or background."""


class Reading(NamedTuple):
    """The input of a layer in one batch; of several calls, the one that varies most.

    Attributes:
        variation: The fraction of the squared norm that varies between samples at the same position. Unless
            ``knows_samples``, it is that between all rows, which is an upper bound.
        relative_range: The largest difference between samples in the extremes of a unit, over the largest feature.
        knows_samples: Whether the dimension of the samples is known.
        is_zero: Whether all features are zero.
        is_noisy: Whether random numbers were drawn in the model before this layer.
        origin: Whether the input depends on trainable weights.
    """

    variation: float
    relative_range: float
    knows_samples: bool
    is_zero: bool
    is_noisy: bool
    origin: Origin

    def is_below(self, limit: float) -> bool:
        """Return whether all samples have the same input, up to a variation of ``limit``."""
        return self.variation < limit and self.relative_range < MAX_RANGE


class Observation(NamedTuple):
    """One batch.

    Attributes:
        readings: The finite inputs by layer, in the order of the first calls.
        last_layers: The layers that feed no other one; known only in gradient mode.
        unseen_last_layer: A last layer that showed no input, as a compiled one does.
        limit: The variation below which these features have collapsed.
        has_equal_samples: Whether the batch holds copies of one sample.
    """

    readings: dict[str, Reading]
    last_layers: list[str]
    unseen_last_layer: str | None
    limit: float
    has_equal_samples: bool


@dataclass(slots=True)
class _Calls:
    is_noisy: bool
    origin: Origin = Origin.DATA
    count: int = 0
    numbers: list[Tensor] = field(default_factory=list)  # variation, range and peak of each call
    knows_samples: list[bool] = field(default_factory=list)

    def combine(self, limit: float) -> Reading | None:
        """Return one reading for all calls; ``None`` if none had two rows, or one was not finite."""
        readings = []
        for numbers, knows_samples in zip(self.numbers, self.knows_samples, strict=True):
            variation, relative_range, peak = numbers.tolist()
            if not (isfinite(variation) and isfinite(peak)):
                return None
            readings.append(
                Reading(
                    variation=variation,
                    relative_range=relative_range,
                    knows_samples=knows_samples,
                    is_zero=peak == 0,
                    is_noisy=self.is_noisy,
                    origin=self.origin,
                )
            )
        varying = [each for each in readings if not each.is_below(limit)]
        if varying:
            return max(varying, key=lambda each: (each.knows_samples, each.variation))
        return max(readings, key=lambda each: (each.variation, not each.is_zero), default=None)


class VariationReader:
    """Reduce the inputs of ``layers`` in one batch to three numbers each, on their device."""

    def __init__(
        self, layers: Mapping[str, Layer], batch: Any, batch_size: int | None, device: torch.device
    ) -> None:
        self.layers = layers
        self._batch = batch
        self._batch_size = batch_size
        self._calls: dict[str, _Calls] = {}
        self._graph = LastLayers()
        self._random_states = {device: _random_state(device)}
        self._unseen_last_layer: str | None = None
        self._has_bfloat16 = False

    def read(self, call: Call) -> None:
        """Add a call of a layer."""
        self._graph.add(call)
        x = call.features
        self._has_bfloat16 |= x.dtype == torch.bfloat16
        if not self._calls and Origin.of(call.input) is Origin.DATA:
            self._random_states.clear()  # noise so far, as in diffusion, is part of the input
        if call.name not in self._calls:
            self._calls[call.name] = _Calls(is_noisy=self._has_drawn(x.device))
        calls = self._calls[call.name]
        calls.origin = max(calls.origin, Origin.of(call.input))
        calls.count += 1
        if is_sampled_call(calls.count) and x.shape[:-1].numel() > 1:
            dim = call.layer.sample_dim(x, self._batch_size)
            calls.knows_samples.append(dim is not None)
            numbers = variation_between_samples(x, dim), *range_between_samples(x, dim)
            calls.numbers.append(download(torch.stack(numbers)))

    def read_output(self, output: object) -> None:
        """Look for last layers that were not seen, if the step has returned a loss with its graph."""
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if isinstance(loss, Tensor):
            with without_modes():
                self._unseen_last_layer = self._graph.find_unseen(loss, self.layers)

    def finish(self) -> Observation:
        """Return what the batch has shown; wait for the device first."""
        limit = collapse_limit(self._has_bfloat16)
        readings = {}
        for name, calls in self._calls.items():
            if reading := calls.combine(limit):
                readings[name] = reading
        # In a reentrant checkpoint or a recurrent loop, the graph may show no last layer.
        last_layers = self._graph.names or list(self._calls)[-1:]
        is_varying = any(x.knows_samples and not x.is_below(limit) for x in readings.values())
        has_equal_samples = not is_varying and _has_equal_samples(self._batch, self._batch_size)
        return Observation(readings, last_layers, self._unseen_last_layer, limit, has_equal_samples)

    def _has_drawn(self, device: torch.device) -> bool:
        """Return whether the default generator of a device has advanced within the model."""
        state = _random_state(device)
        return not torch.equal(state, self._random_states.setdefault(device, state))


class LastLayers:
    """Find the layers whose outputs enter no other layer, from the autograd graph of their inputs.

    The order of the calls would not do: a model may have several heads, and may call a side branch last.

    Attributes:
        names: The last layers among those that were added so far.
    """

    def __init__(self) -> None:
        self.names: list[str] = []
        self._called: set[str] = set()
        self._owners: dict[int, list[str]] = defaultdict(list)  # by the `id` of a parameter
        self._seen: set[int] = set()  # likewise
        self._mark = object()

    def add(self, call: Call) -> None:
        """Add a call of a trainable layer."""
        if not torch.is_grad_enabled():
            return
        # Only the new part of the graph counts, so that a head may share its weight with an embedding.
        for param in self._new_leaves(call.input):
            for owner in self._owners.pop(id(param), ()):
                if owner in self.names:
                    self.names.remove(owner)
        if call.name not in self._called:
            self._called.add(call.name)
            self.names.append(call.name)
            for param in call.layer.module.parameters():
                self._owners[id(param)].append(call.name)
                self._seen.add(id(param))

    def find_unseen(self, loss: Tensor, layers: Mapping[str, Layer]) -> str | None:
        """Return a layer that was never added, and that feeds the loss but no added layer."""
        unseen = set(map(id, self._new_leaves(loss))) - self._seen
        for name, layer in layers.items():
            if not unseen.isdisjoint(map(id, layer.module.parameters())):
                return name
        return None

    def _new_leaves(self, x: Tensor) -> list[Tensor]:
        """Return the leaves that a tensor reaches through nodes which no earlier call has visited."""
        leaves = []
        nodes: list[Any] = [x.grad_fn]
        while nodes:
            node = nodes.pop()
            if node is None:
                continue
            if not node.next_functions and hasattr(node, "variable"):
                leaves.append(node.variable)
            # A set of the visited nodes would keep their saved tensors alive.
            elif self._mark not in node.metadata:
                node.metadata[self._mark] = True
                nodes += [parent for parent, _ in node.next_functions]
        return leaves


def _random_state(device: torch.device) -> Tensor:
    if with_generator([device]):
        state: Tensor = torch.get_device_module(device).get_rng_state(device)
        return state
    return torch.get_rng_state()


def _has_equal_samples(batch: Any, batch_size: int | None) -> bool:
    """Return whether the largest tensor of a batch, which is rarely its labels, is the same for all samples."""
    dense = (x for x in tensors_in(batch).values() if x.layout == torch.strided and not x.is_nested)
    largest = max(dense, key=Tensor.numel, default=None)
    if largest is None or batch_size == 1 or largest.shape[:1] != (batch_size,):
        return False
    return torch.equal(largest, largest[:1].expand_as(largest))
