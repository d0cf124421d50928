"""Rounds whose mean displacement goes to an outer optimizer, and rounds of fragments of the weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect, expect_whole, warn_no_effect
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, real
from lightning_sgd.functional.distributed.outer_optimizer import (
    MakeOptimizer,
    OuterOptimizer,
    OuterOptimizerName,
    fragment_of,
    read_outer_optimizer,
)
from lightning_sgd.strategies._base.common_model import MeanModel
from lightning_sgd.strategies._base.replica import Replica, copy_all_
from lightning_sgd.strategies._base.requirements import is_elementwise
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.round_means import ExactMean


class OuterRounds:
    """The rounds of one replica.

    Args:
        make: Builds the outer optimizer; ``None`` for an average.
        means: What averages each fragment; empty if there is no other replica.
    """

    def __init__(
        self,
        common_model: MeanModel,
        replica: Replica,
        make: MakeOptimizer | None,
        num_fragments: int,
        means: Sequence[ExactMean],
    ) -> None:
        self.common_model, self.replica, self.num_fragments = common_model, replica, num_fragments
        self.outer = None if make is None else OuterOptimizer(make, num_fragments)
        self.means = means
        replica.on_change.append(self._reset_means)

    def _reset_means(self, replica: Replica, before: list[Tensor]) -> None:
        for mean in self.means:
            mean.reset()

    def begin(self) -> None:
        """Before a step: add unfrozen parameters to the outer optimizer, and remove frozen ones."""
        if self.outer is None:
            return
        new = self.outer.include(self.replica.tensors)
        self.outer.retain(self.replica.tensors)
        # A checkpoint of plain averages, written between two of them, has other weights for every rank.
        if new and self.means and not self.replica.is_shared:
            flat = FlatBuffers(new)
            flat.pack()
            self.means[0].peers.all_reduce_mean(flat, Purpose.ROUND, self.replica.num_steps)
            flat.unpack()

    def average(self, fragment: int = 0) -> None:
        """Continue on all ranks from the new shared weights of a fragment."""
        self.apply(self.exchange(fragment), fragment)
        # With the last fragment, and so once in a period.
        if fragment == self.num_fragments - 1:
            self.common_model.average_rest(self.replica)

    def exchange(self, fragment: int) -> FlatBuffers:
        """Return the mean of a fragment over the replicas; weights and outer optimizer stay as they are."""
        flat = self.replica.flat if self.num_fragments == 1 else FlatBuffers(self._parts(fragment))
        flat.pack()
        if self.means:
            tensors = self.replica.tensors
            origin = [] if self.outer is None else self.outer.fragment(tensors, fragment)
            self.means[fragment].compute(flat, origin, self.replica.num_steps)
        return flat

    def apply(self, mean: FlatBuffers, fragment: int) -> None:
        """Continue from the result of :meth:`exchange`, or from the outer optimizer's step, which overwrites it."""
        if self.outer is None:
            mean.unpack()
        else:
            weights = self.outer._step(self.replica.tensors, mean.views, fragment, overwrites=True)
            copy_all_([real(part) for part in self._parts(fragment)], weights)
        if self.num_fragments == 1:
            self.replica.share()

    def _parts(self, fragment: int) -> list[Tensor]:
        return [fragment_of(x, fragment, self.num_fragments) for x in self.replica.tensors]

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the outer optimizer, which is the same on all ranks."""
        return {} if self.outer is None else self.outer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore :meth:`state_dict`, and tell whether all of it could be used."""
        return self.outer is None or self.outer.load_state_dict(self.replica.tensors, state)


class HasOuterOptimizer(Protocol):
    """Rounds with an outer optimizer."""

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore the state, and tell whether all of it could be used."""


def load_outer_states(
    rounds: Sequence[HasOuterOptimizer], states: Sequence[dict[str, Any]]
) -> None:
    """Restore the rounds of all replicas, and warn if their outer optimizers start from zero."""
    for each, state in zip(rounds, states, strict=False):
        if not each.load_state_dict(state):
            rank_zero_warn(
                "The checkpoint was saved with another outer optimizer or number of fragments: momentum starts "
                "from zero."
            )


def read_outer_settings(
    outer_optimizer: OuterOptimizerName | MakeOptimizer,
    lr: float | None,
    fragments: int,
    period: int | Mapping[int, int] | None,
) -> MakeOptimizer | None:
    """Return what builds the outer optimizer; ``None`` for an average."""
    make = read_outer_optimizer(outer_optimizer, lr)
    if lr is not None and outer_optimizer not in ("nesterov", "adam"):
        warn_no_effect("`outer_lr` applies only to 'nesterov' and 'adam'; remove it.")
    expect_whole(fragments, 1, "fragments", "The default is 1.")
    if period is None:
        remedy = "Set a period, such as 8."
        expected = "'average' without a period"
        expect(make is None, "outer_optimizer", expected, outer_optimizer, remedy)
    remedy = "Raise the period, or lower the number of fragments."
    is_possible = fragments == 1 or (isinstance(period, int) and fragments <= period)
    expect(
        is_possible, "fragments", "1, or at most `period` if that is constant", fragments, remedy
    )
    return make


def refuse_on_shards(make: MakeOptimizer | None) -> None:
    """Raise unless the outer optimizer gives the same result on shards as on full tensors."""
    if make is not None:
        optimizer = make([torch.zeros(1, requires_grad=True)])
        remedy = "It sees only this rank's shards. Use 'nesterov', 'adam' or another of torch's elementwise optimizers."
        got = Words(type(optimizer).__name__)
        expect(is_elementwise(optimizer), "outer_optimizer", "elementwise under FSDP2", got, remedy)


class PeakBytes:
    """The largest number of bytes that one optimizer step has sent."""

    def __init__(self) -> None:
        self._before, self._peak = 0.0, 0.0

    def begin_step(self, exchange: Collectives | None) -> None:
        """Note what has been sent before a step."""
        if exchange is not None:
            self._before = exchange.traffic.num_bytes

    def end_step(self, exchange: Collectives | None) -> None:
        """Compare what the step has sent."""
        if exchange is not None:
            self._peak = max(self._peak, exchange.traffic.num_bytes - self._before)

    def take(self) -> dict[str, float]:
        """Return the metric, and start anew."""
        peak, self._peak = self._peak, 0.0
        return {"comm/peak_bytes": peak}
