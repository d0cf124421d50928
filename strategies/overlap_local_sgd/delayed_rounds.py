"""Rounds whose mean is computed in the background, and moves the origin at the next boundary."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, flat_distance
from lightning_sgd.functional.distributed.outer_optimizer import (
    OuterOptimizer,
    fragment_to_save,
    saved_fragment,
)
from lightning_sgd.functional.distributed.overlap_local_sgd import shift_
from lightning_sgd.strategies._averaging.round_means import Mean
from lightning_sgd.strategies._averaging.rounds import Round
from lightning_sgd.strategies._weights.parameters import copy_all_, copy_matching_, positions


@dataclass(kw_only=True)
class Travelling:
    """A fragment of the models whose mean is being computed.

    Attributes:
        tensors: The parameters of which it is a part.
        begun: This rank's values when it began to travel.
        is_measured: Whether their distance from the origin is known, or no longer needed.
    """

    fragment: int
    tensors: list[Tensor]
    begun: FlatBuffers
    mean: Mean
    is_measured: bool = True


class DelayedRound(Round):
    """One fragment travels at a time, and arrives when the next one is due."""

    is_delayed = True
    origin: OuterOptimizer
    travelling: Travelling | None = None

    def distances(self) -> list[Tensor | None]:
        """Measure the travelling fragment, which most rounds never need, and return the distances of all."""
        last = self.travelling
        if last is not None and not last.is_measured:
            origin = self.origin.flats[last.fragment]
            last.is_measured = True
            self._moved[last.fragment] = flat_distance(
                last.begun, origin, is_finite=self._is_finite
            )
        return super().distances()

    def follow(self, tensors: list[Tensor]) -> None:
        """Restrict the pending exchange to the parameters that are still trainable."""
        super().follow(tensors)
        old = self.travelling
        if old is None:
            return
        self.distances()
        kept = [tensors[index] for index in positions(old.tensors, tensors)]
        begun = FlatBuffers(self._parts(kept, old.fragment))
        mean = FlatBuffers(self._parts(kept, old.fragment))
        copy_matching_(kept, begun.views, old.tensors, old.begun.views)
        copy_matching_(kept, mean.views, old.tensors, old.mean.read().views)
        self.travelling = Travelling(
            fragment=old.fragment, tensors=kept, begun=begun, mean=Mean(mean)
        )

    def synchronize(self, fragment: int) -> None:
        """Take the outer step for the fragment that has travelled, and start averaging the next one."""
        if self.num_fragments > 1:
            self.distances()  # the next boundary of the travelling fragment is yet to come
        tensors = self.tensors
        begun = self._commit()
        self.meter.start(self.replica.num_steps)
        parts = self._parts(tensors, fragment)
        if begun is None or not begun.holds(parts):
            del begun  # before the next is allocated
            begun = FlatBuffers(parts)
        begun.pack()
        mean = self._start(begun, fragment, keeps=True)
        self.travelling = Travelling(
            fragment=fragment, tensors=tensors, begun=begun, mean=mean, is_measured=False
        )

    def wait(self) -> None:
        """Wait for the pending mean, if there is one; weights stay as they are until the next boundary."""
        if self.travelling is not None:
            self.travelling.mean.wait()
            self.meter.wait()

    def _commit(self) -> FlatBuffers | None:
        """Continue from the mean that has travelled, and return the buffers that are free now."""
        self.wait()
        arrived, self.travelling = self.travelling, None
        if arrived is None:
            return None
        with self._measuring(arrived.tensors, arrived.begun.views, arrived.fragment):
            self._move_origin(arrived.tensors, arrived.mean, arrived.fragment)
        weights = self.origin.fragment(arrived.tensors, arrived.fragment)
        parts = self._parts(arrived.tensors, arrived.fragment)
        shift_(parts, arrived.begun.views, weights, is_finite=self._is_finite)
        return arrived.begun

    def state_dict(self) -> dict[str, Any]:
        """Return what is the same on all ranks: the state of the outer optimizer, and a mean that has arrived."""
        state: dict[str, Any] = {"outer": super().state_dict()}
        arrived = self.travelling
        # Only a failure leaves one on its way. Without it the displacement counts in the next round of the fragment.
        if arrived is not None and arrived.mean.has_arrived:
            state["fragment"] = arrived.fragment
            mean = arrived.mean.read()
            state["positions"] = positions(arrived.tensors, self.tensors)
            if any(map(is_sharded, arrived.tensors)):
                # By parameter, so that the state can be sharded anew.
                state["means"] = [
                    fragment_to_save(view, tensor, arrived.fragment, self.num_fragments)
                    for view, tensor in zip(mean.views, arrived.tensors, strict=True)
                ]
            else:
                state["mean"] = mean.buffers
        return state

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
            mean = FlatBuffers(self._parts(tensors, fragment))
            if "means" in state or any(map(is_sharded, tensors)):
                saved = state.get("means") or self._by_parameter(state["mean"], tensors, fragment)
                pairs = zip(saved, tensors, strict=True)
                mean.pack([saved_fragment(*pair, fragment, self.num_fragments) for pair in pairs])
            else:
                copy_all_(mean.buffers, state["mean"])
            # On another number of ranks all continue from the mean of the models, and so began at their mean.
            self.travelling = Travelling(
                fragment=fragment, tensors=tensors, begun=mean.clone(), mean=Mean(mean)
            )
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
        return [self.travelling.begun.buffers]

    def load_own_states(self, states: Iterator[Any]) -> None:
        """Restore :meth:`own_states`, after the rest."""
        begun = next(states, None)
        if self.travelling is not None and begun is not None:
            copy_all_(self.travelling.begun.buffers, begun)
