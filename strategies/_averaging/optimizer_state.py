"""What the rounds do to each rank's optimizer state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, TypeAlias

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.strategies._averaging.moment_matching import MomentMatching, second_moments
from lightning_sgd.strategies._averaging.observer import Observer
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, state_tensors

OptimizerStatePolicy: TypeAlias = Literal["match", "keep", "reset", "average"]


class MatchedState(Observer):
    """Matches the second moments of each optimizer."""

    def __init__(self, matchings: list[MomentMatching]) -> None:
        self._matchings = matchings

    @property
    def has_moments(self) -> bool:
        """Whether any optimizer has second moments that can be matched."""
        return any(second_moments(each.replica) for each in self._matchings)

    def after_round(self, replica: OptimizerParameters) -> None:
        self._matchings[replica.index].at_boundary()

    def wait(self) -> None:
        for each in self._matchings:
            each.changes.wait()

    def own_state(self) -> dict[str, Any]:
        return {"second_moments": [each.state_dict() for each in self._matchings]}

    def load_own_state(self, state: Mapping[str, Any]) -> None:
        for each, saved in zip(self._matchings, state.get("second_moments", ()), strict=False):
            each.load_state_dict(saved)


class ResetState(Observer):
    """Clears the state after each period."""

    def after_period(self, replica: OptimizerParameters, number: int) -> None:
        replica.optimizer.state.clear()


class AveragedState(Observer):
    """Averages the state over the replicas after each period."""

    def __init__(self, exchange: Collectives) -> None:
        self._exchange = exchange
        self._has_warned = False

    def after_period(self, replica: OptimizerParameters, number: int) -> None:
        tensors = state_tensors(replica)
        step = replica.num_steps
        # A rank may lack the state of a parameter that it has not used yet, or whose first step a GradScaler skipped.
        if not self._exchange.all_equal(sum(tensor.numel() for tensor in tensors), step):
            if not self._has_warned:
                warn_no_effect(
                    "optimizer_state='average' waits until all ranks have state for the same parameters."
                )
            self._has_warned = True
        elif tensors:
            flat = FlatBuffers(tensors)
            flat.pack()
            self._exchange.peers.all_reduce_mean(flat, Purpose.STATE, step)
            flat.unpack()
