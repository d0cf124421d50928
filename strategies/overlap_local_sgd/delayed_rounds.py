"""Rounds whose mean displacement is computed in the background, and then goes to an outer optimizer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, distance, real
from lightning_sgd.functional.distributed.outer_optimizer import (
    MakeOptimizer,
    OuterOptimizer,
    fragment_of,
    fragment_to_save,
    saved_fragment,
)
from lightning_sgd.functional.distributed.overlap_local_sgd import continue_from_
from lightning_sgd.strategies._base.replica import Replica, copy_all_, copy_matching_, positions
from lightning_sgd.strategies._comm.round_means import ExactMean
from lightning_sgd.strategies.overlap_local_sgd.anchor import fill_


@dataclass(kw_only=True)
class Travelling:
    """A fragment of the models whose mean is being computed.

    Attributes:
        tensors: The parameters of which it is a part.
        begun: This rank's values when it began to travel.
        mean: In flight, then the mean over the ranks.
    """

    fragment: int
    tensors: list[Tensor]
    begun: FlatBuffers
    mean: FlatBuffers
    is_pending: bool = False


class DelayedRounds:
    """The rounds of one replica; one fragment travels at a time, and arrives when the next one is due.

    Args:
        means: What averages each fragment; empty for a single replica, whose model is the mean.

    Attributes:
        moved: For each fragment the distance of this rank's model from the shared weights at its last boundary.
    """

    def __init__(
        self,
        means: Sequence[ExactMean],
        replica: Replica,
        make: MakeOptimizer,
        num_fragments: int,
    ) -> None:
        self.means, self.replica, self.num_fragments = means, replica, num_fragments
        self.outer = OuterOptimizer(make, num_fragments)
        self.moved: dict[int, Tensor] = {}
        self.travelling: Travelling | None = None
        replica.on_change.append(self._carry_over)

    def _carry_over(self, replica: Replica, before: list[Tensor]) -> None:
        """Restrict the pending round to the parameters that are still trainable."""
        self.finish_round()
        for each in self.means:
            each.reset()
        if (old := self.travelling) is None:
            return
        kept = [replica.tensors[index] for index in positions(old.tensors, replica.tensors)]
        begun, mean = self._buffers(kept, old.fragment), self._buffers(kept, old.fragment)
        copy_matching_(kept, begun.views, old.tensors, old.begun.views)
        copy_matching_(kept, mean.views, old.tensors, old.mean.views)
        self.travelling = Travelling(fragment=old.fragment, tensors=kept, begun=begun, mean=mean)

    def initialize(self) -> None:
        """Let the shared weights of parameters that have none yet start from their present values."""
        self.outer.include(self.replica.tensors)
        self.outer.retain(self.replica.tensors)

    def start_round(self, fragment: int) -> None:
        """At a boundary: take the outer step for the fragment that has travelled, and start averaging the next one."""
        self._take_outer_step()
        tensors = list(self.replica.tensors)
        begun = self._buffers(tensors, fragment)
        begun.pack()
        mean, weights = begun._clone(), self.outer.fragment(tensors, fragment)
        self.moved[fragment] = distance(begun.views, weights)
        self.travelling = Travelling(fragment=fragment, tensors=tensors, begun=begun, mean=mean)
        if self.means:
            self.means[fragment].start(mean, weights, self.replica.num_steps)
            self.travelling.is_pending = True

    def finish_round(self) -> None:
        """Wait for the pending mean, if there is one; weights stay as they are until the next boundary."""
        if self.travelling is not None and self.travelling.is_pending:
            self.travelling.is_pending = False
            self.means[self.travelling.fragment].finish()

    def _take_outer_step(self) -> None:
        self.finish_round()
        arrived, self.travelling = self.travelling, None
        if arrived is None:
            return
        weights = self.outer._step(
            arrived.tensors, arrived.mean.views, arrived.fragment, overwrites=True
        )
        parts = self._parts(arrived.tensors, arrived.fragment)
        for part, begun, new in zip(parts, arrived.begun.views, weights, strict=True):
            continue_from_(real(part), begun, new)

    def _parts(self, tensors: Sequence[Tensor], fragment: int) -> list[Tensor]:
        return [fragment_of(tensor, fragment, self.num_fragments) for tensor in tensors]

    def _buffers(self, tensors: Sequence[Tensor], fragment: int) -> FlatBuffers:
        return FlatBuffers(self._parts(tensors, fragment))

    def state_dict(self) -> dict[str, Any]:
        """Return what is the same on all ranks: the state of the outer optimizer, and a mean that has arrived."""
        state: dict[str, Any] = {"outer": self.outer.state_dict()}
        # Only a failure leaves one on its way. Without it the displacement counts in the next round of the fragment.
        if (arrived := self.travelling) is not None and not arrived.is_pending:
            state["fragment"] = arrived.fragment
            state["positions"] = positions(arrived.tensors, self.replica.tensors)
            if any(map(is_sharded, arrived.tensors)):
                # By parameter, so that the state can be sharded anew.
                state["means"] = [
                    fragment_to_save(view, tensor, arrived.fragment, self.num_fragments)
                    for view, tensor in zip(arrived.mean.views, arrived.tensors, strict=True)
                ]
            else:
                state["mean"] = arrived.mean.buffers
        return state

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore :meth:`state_dict`, and tell whether all of it could be used."""
        tensors, self.travelling = self.replica.tensors, None
        if not self.outer.load_state_dict(tensors, state["outer"]):
            return False
        if "fragment" in state:
            indices = state["positions"] if "positions" in state else range(state["num_tensors"])
            tensors, fragment = [tensors[index] for index in indices], state["fragment"]
            begun, mean = self._buffers(tensors, fragment), self._buffers(tensors, fragment)
            if "means" in state or any(map(is_sharded, tensors)):
                saved = state.get("means") or self._by_parameter(state["mean"], tensors, fragment)
                pairs = zip(saved, tensors, strict=True)
                copy_all_(
                    mean.views,
                    [saved_fragment(*pair, fragment, self.num_fragments) for pair in pairs],
                )
            else:
                fill_(mean, state["mean"])
            # On another number of ranks all go on from the mean of the models, and so began at their mean.
            fill_(begun, mean.buffers)
            self.travelling = Travelling(fragment=fragment, tensors=tensors, begun=begun, mean=mean)
        return True

    def _by_parameter(
        self, buffers: Sequence[Tensor], tensors: Sequence[Tensor], fragment: int
    ) -> list[Tensor]:
        """Split the flat buffers of an unsharded run into the full fragments of sharded parameters."""
        whole = [torch.empty(x.shape, dtype=x.dtype, device="meta") for x in tensors]
        by_dtype = {buffer.dtype: buffer for buffer in buffers}
        return [
            by_dtype[view.dtype][int(view.storage_offset()) :][: view.numel()].view(view.shape)
            for view in self._buffers(whole, fragment).views
        ]

    def own_state(self) -> list[Tensor]:
        """Return this rank's values when the travelling fragment began to travel."""
        return [] if self.travelling is None else self.travelling.begun.buffers

    def load_own_state(self, begun: Sequence[Tensor]) -> None:
        """Restore :meth:`own_state`, after the rest."""
        if self.travelling is not None:
            fill_(self.travelling.begun, begun)
