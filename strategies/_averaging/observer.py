"""The hooks of what accompanies the rounds, and has a state of its own."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Any

from torch import Tensor

from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class Observer:
    """Follows the rounds of a rank. All ranks call its hooks together, so they may communicate."""

    def after_round(self, replica: OptimizerParameters) -> None:
        """Act at each boundary of an optimizer, after its weights."""

    def after_period(self, replica: OptimizerParameters, number: int) -> None:
        """Act after the round of the last fragment; ``number`` counts the periods since the warm-up."""

    def restart(self, reloaded: Set[Tensor]) -> None:
        """Drop the state that belongs to the earlier values of some parameters."""

    def wait(self) -> None:
        """Wait for the exchanges in the background; their results take effect at a later boundary."""

    def release(self) -> None:
        """Free memory at the end of a run."""

    def shared_state(self) -> dict[str, Any]:
        """Return state that is the same on all ranks, under keys that no other observer has."""
        return {}

    def load_shared_state(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`shared_state` from the state of all observers, possibly on another number of ranks."""

    def own_state(self) -> dict[str, Any]:
        """Return the state of this rank, likewise."""
        return {}

    def load_own_state(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`own_state`, after :meth:`load_shared_state`."""
