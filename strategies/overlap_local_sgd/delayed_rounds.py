"""Rounds whose mean is computed in the background, and moves the origin at the next boundary."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, flat_distance
from lightning_sgd.functional.distributed.outer_optimizer import (
    OuterOptimizer,
    fragment_to_save,
    fragments_of,
    saved_fragment,
)
from lightning_sgd.functional.distributed.overlap_local_sgd import shift_
from lightning_sgd.strategies._averaging.codecs import ExactMean, Mean
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._averaging.updates import Exchange, OuterStep
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._weights.parameters import (
    OptimizerParameters,
    copy_matching_,
    positions,
)


class DelayedStep(OuterStep):
    """An outer step that keeps the progress that this rank has made since the exchange started."""

    def apply(self, exchange: Exchange, mean: Mean, *, is_finite: bool) -> None:
        """Move the origin, and shift the parameters by its distance from the weights that were sent."""
        self._move_origin(exchange, exchange.weights.views, mean, is_finite=is_finite)
        parts = fragments_of(exchange.tensors, exchange.fragment, self.origin.num_fragments)
        shared = self.origin.fragment(exchange.tensors, exchange.fragment)
        shift_(parts, exchange.weights, shared, is_finite=is_finite)


class DelayedRound(Round):
    """One fragment travels at a time, and arrives when the next one is due."""

    is_delayed = True
    keeps_weights = True
    origin: OuterOptimizer

    def __init__(self, replica: OptimizerParameters, settings: RoundSettings) -> None:
        super().__init__(replica, settings)
        self.travelling: Exchange | None = None
        self._is_measured = True  # whether its distance is known, or no longer needed
        self._moved: dict[int, Tensor] = {}

    def _make_update(self) -> DelayedStep:
        return DelayedStep(self.meter, self.origin)

    def synchronize(self, fragment: int) -> None:
        """Finish the round of the fragment that has traveled, and start that of the next one."""
        if self.settings.num_fragments > 1:
            self.distances()  # the next boundary of the traveling fragment is yet to come
        parts = self._parts(self.tensors, fragment)
        weights = None
        if self.travelling is not None:
            self.finish(self.travelling)
            if self.travelling.weights.holds(parts):
                weights = self.travelling.weights
            self.travelling = None  # before other buffers are allocated
        weights = weights or FlatBuffers(parts, alignment=self.codec.alignment)
        self.travelling = self.start(fragment, weights)
        self._is_measured = False

    def wait(self) -> None:
        """Wait for the pending mean, if there is one; weights stay as they are until the next boundary."""
        if self.travelling is not None:
            self.travelling.pending.wait()
            self.meter.wait()

    def distances(self) -> list[Tensor | None]:
        """Measure the traveling fragment, which most rounds never need, and return the distances of all."""
        last = self.travelling
        if last is not None and not self._is_measured:
            self._is_measured = True
            origin = self.origin.flats[last.fragment]
            distance = flat_distance(last.weights, origin, is_finite=self._is_finite)
            self._moved[last.fragment] = distance
        return list(self._moved.values())

    def follow(self, tensors: list[Tensor]) -> None:
        """Restrict the pending exchange to the parameters that are still trainable."""
        super().follow(tensors)
        old = self.travelling
        if old is None:
            return
        self.distances()
        kept = [tensors[index] for index in positions(old.tensors, tensors)]
        weights, mean = self._arrive(old.fragment, kept)
        copy_matching_(kept, weights.views, old.tensors, old.weights.views)
        copy_matching_(kept, mean.views, old.tensors, old.pending.get().read().views)

    def _arrive(self, fragment: int, tensors: list[Tensor]) -> tuple[FlatBuffers, FlatBuffers]:
        """Replace the exchange by one that has arrived, and return the empty buffers of its weights and its mean."""
        weights = FlatBuffers(self._parts(tensors, fragment), alignment=self.codec.alignment)
        mean = weights.clone()
        self.travelling = Exchange(fragment, tensors, weights, Pending(result=ExactMean(mean)))
        self._is_measured = True
        return weights, mean

    def state_dict(self) -> dict[str, Any]:
        """Return what is the same on all ranks: the state of the outer optimizer, and a mean that has arrived."""
        state: dict[str, Any] = {}
        arrived = self.travelling
        # Only a failure leaves one on its way. Without it the displacement counts in the next round of the fragment.
        if arrived is not None and arrived.pending.result is not None:
            state["fragment"] = arrived.fragment
            mean = arrived.pending.result.read()
            state["positions"] = positions(arrived.tensors, self.tensors)
            if any(map(is_sharded, arrived.tensors)):
                # By parameter, so that the state can be sharded anew.
                state["means"] = [
                    fragment_to_save(view, tensor, arrived.fragment, self.origin.num_fragments)
                    for view, tensor in zip(mean.views, arrived.tensors, strict=True)
                ]
            else:
                state["mean"] = mean.to_dense().buffers
            del mean  # before the origin is copied
        return {"outer": super().state_dict()} | state

    def load_state_dict(self, state: Mapping[str, Any]) -> bool:
        """Restore :meth:`state_dict`, and tell whether all of it could be used."""
        tensors = self.tensors
        self.travelling = None
        if not super().load_state_dict(state["outer"]):
            return False
        if "fragment" in state:
            indices = state["positions"] if "positions" in state else range(state["num_tensors"])
            tensors = [tensors[index] for index in indices]
            fragment = state["fragment"]
            weights, mean = self._arrive(fragment, tensors)
            if "means" in state or any(map(is_sharded, tensors)):
                saved = state.get("means") or self._by_parameter(state["mean"], tensors, fragment)
                pairs = zip(saved, tensors, strict=True)
                mean.pack(
                    [saved_fragment(*pair, fragment, self.origin.num_fragments) for pair in pairs]
                )
            else:
                mean.load(state["mean"])
            # On another number of ranks all continue from the mean of the models, and so began at their mean.
            weights.copy_(mean)
        return True

    def _by_parameter(
        self, buffers: Sequence[Tensor], tensors: Sequence[Tensor], fragment: int
    ) -> list[Tensor]:
        """Split the flat buffers of an unsharded run into the full fragments of sharded parameters."""
        whole = [torch.empty(x.shape, dtype=x.dtype, device="meta") for x in tensors]
        by_dtype = {buffer.dtype: buffer for buffer in buffers}
        fragments = []
        for view in FlatBuffers(self._parts(whole, fragment)).views:
            begin = int(view.storage_offset())
            values = by_dtype[view.dtype][begin : begin + view.numel()]
            fragments.append(values.view(view.shape))
        return fragments

    def own_states(self) -> list[Any]:
        """Return this rank's values when the travelling fragment began to travel."""
        if self.travelling is None:
            return [[]]
        return [self.travelling.weights.to_dense().buffers]

    def load_own_states(self, states: Iterator[Any]) -> None:
        """Restore :meth:`own_states`, after the rest."""
        begun = next(states, None)
        if self.travelling is not None and begun is not None:
            self.travelling.weights.load(begun)
