"""Raise the learning rate during an update by as much as averaging shortens the steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import unique
from lightning_sgd.strategies._averaging.observer import Observer
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._averaging.scaled_step import ScaledStep
from lightning_sgd.strategies._averaging.shortening_meter import StartSums
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class Compensation(Observer):
    """Connects the meters of the rounds, and applies their factors to the optimizers that normalize their steps.

    Args:
        start_sums: Shares the measurements; ``None`` on one replica.
        is_on: Tells whether the factor is wanted. A recovery of Elastic Local SGD can change that.
        is_requested: Whether the user has asked for it, so that it is reported even if no optimizer needs it.

    Attributes:
        steps: Scales the steps of each optimizer.
    """

    def __init__(
        self,
        rounds: Rounds,
        start_sums: StartSums | None = None,
        *,
        num_replicas: int = 1,
        is_on: Callable[[], bool] = bool,  # which returns False
        is_requested: bool = False,
    ) -> None:
        self.steps: dict[OptimizerParameters, ScaledStep] = {}
        self._rounds = rounds
        self._largest_factor = math.sqrt(num_replicas)  # a checkpoint may be of more replicas
        self._is_on = is_on
        self._is_requested = is_requested
        for each in rounds.all:
            each.meter.connect(start_sums, self.is_measured)

    def is_measured(self) -> bool:
        """Tell whether an optimizer needs the factor. Under SGD, nothing is sampled or sent for it."""
        return self._is_on() and any(each.normalizes() for each in self.steps.values())

    def scale(self, replica: OptimizerParameters, *, is_warm: bool) -> Callable[[], None]:
        """Lengthen the next step of an optimizer, and return what undoes it."""
        measured = self._rounds[replica]
        if is_warm and replica.is_shared and not self._rounds.has_origin:
            measured.meter.begin(measured.tensors)
        step = self.steps[replica]
        return step.scale(self._factor(measured), step.kinds())

    def _factor(self, measured: Round) -> float:
        return min(measured.meter.factor, self._largest_factor)

    def follow(self, replica: OptimizerParameters) -> None:
        """Leave layers that an optimizer has frozen or unfrozen out of the measurement of the present round."""
        for each in self._rounds:
            if replica.is_shared and replica in self._rounds.holders(each):
                each.meter.displacements = {}  # the update begins a new one
            each.meter.restrict(set(each.tensors), self._listed(each))

    def _listed(self, measured: Round) -> list[Tensor]:
        return unique([x for replica in self._rounds.holders(measured) for x in replica.listed])

    def end_measurements(self) -> None:
        """Drop the present round, because all ranks continue from the same weights."""
        for each in self._rounds:
            each.meter.displacements = {}

    def release(self) -> None:
        for each in self._rounds:
            for displacement in each.meter.displacements.values():
                displacement.release()

    @property
    def is_reported(self) -> bool:
        """Whether the factor is applied, or was asked for."""
        return (self._is_requested and self._is_on()) or self.is_measured()

    def describe(self) -> str:
        """Continue the start message."""
        if not self.is_reported:
            return ""
        decisions = dict.fromkeys(each.describe() for each in self.steps.values())
        return f". The learning rate is {', '.join(decisions)}"

    def metrics(self) -> dict[str, float]:
        """Return the largest factor of all optimizers."""
        if not self.is_reported:
            return {}
        scaled = [self._rounds[replica] for replica, x in self.steps.items() if x.normalizes()]
        return {"comm/lr_factor": max(map(self._factor, scaled), default=1.0)}

    def shared_state(self) -> dict[str, Any]:
        if not self.is_measured():
            return {}
        return {"lr_factors": [[x.meter.factor, x.meter.next_factor] for x in self._rounds]}

    def load_shared_state(self, state: Mapping[str, Any]) -> None:
        for each, factors in zip(self._rounds, state.get("lr_factors", ()), strict=False):
            each.meter.set_factors(*factors)

    def own_state(self) -> dict[str, Any]:
        if not self.is_measured():
            return {}
        samples = (each.meter.saved_samples(self._listed(each)) for each in self._rounds)
        return {
            "lr_sums": [each.meter.read() for each in self._rounds],
            "lr_samples": [saved for of_round in samples for saved in of_round],
        }

    def load_own_state(self, state: Mapping[str, Any]) -> None:
        sums = state.get("lr_sums", ())
        for each, (own, with_mean, *old) in zip(self._rounds, sums, strict=False):
            # The quantizers of 0.5.0 were biased, and it measured their gain.
            gain = min(max(old[1] / old[0], 0.5), 1.0) if old and old[0] else 1.0
            each.meter.sums = [gain**2 * own, with_mean]
        samples = iter(() if self._rounds.has_origin else state.get("lr_samples", ()))
        for each in self._rounds:
            each.meter.load_samples(samples, self._listed(each))
