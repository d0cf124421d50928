"""The running total of the privacy that a compressor's votes have spent."""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping
from typing import Any

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._run.worker_results import WorkerResults
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies._comm.collectives import Collectives

ASSUMED = "assumed"
"""Entry for the votes of a checkpoint that predates the ledger."""

WITHOUT_NOISE = "without noise"
"""Entry for the votes of a checkpoint whose compressor was not private."""


class PrivacyLedger:
    """Adds up (Δ₂/σ)² over the votes, which composes Gaussian mechanisms exactly.

    Each ``fit`` has an entry of its own. So a checkpoint adds the votes that are not known yet, and resuming from an
    earlier one does not forget those that were sent since.
    """

    def __init__(self) -> None:
        self._costs: dict[str, float] = {}
        self._fit = ""
        self._worker_results = WorkerResults()

    @property
    def total(self) -> float:
        """The cost of all votes; infinite if any had no noise."""
        self._merge(self._worker_results.take() or {})
        return sum(self._costs.values())

    @property
    def has_assumed(self) -> bool:
        """Whether the noise of some votes was not recorded."""
        return ASSUMED in self._costs

    def begin(self, exchange: Collectives | None) -> None:
        """Open the entry of a run, and read what earlier ones have spent in other processes; a collective."""
        self._merge(self._worker_results.peek() or {})
        if self._worker_results.is_lost:
            warn_at_user_line(
                "The privacy budget leaves out the votes of an earlier fit, whose ranks' file in the temporary folder "
                "is lost. Resume from a checkpoint of that fit to include them."
            )
        number = secrets.randbits(63)  # which no seed repeats
        self._fit = str(number if exchange is None else exchange.gather_numbers([number])[0][0])

    def spend(self, cost: float, *, is_reported: bool) -> None:
        """Count one vote.

        Args:
            cost: Its (Δ₂/σ)².
            is_reported: Whether a forked or spawned rank leaves the total for the next run, even if this one fails.
        """
        self._costs[self._fit] = self._costs.get(self._fit, 0.0) + cost
        if is_reported:
            self._worker_results.leave(self._costs)

    def _merge(self, costs: Mapping[str, float]) -> None:
        """Add what :meth:`state_dict` has returned; of one run, the later state counts."""
        for entry, cost in costs.items():
            self._costs[entry] = max(cost, self._costs.get(entry, 0.0))

    def resume(self, checkpoint: Mapping[str, Any], cost: float) -> None:
        """Add the votes of the run that wrote a checkpoint, at ``cost`` each if it did not record theirs."""
        shared = checkpoint.get(KEY, {}).get("shared", {})
        if "votes" not in shared or not checkpoint["global_step"]:
            return
        if "privacy" not in shared:
            self._merge({ASSUMED: checkpoint["global_step"] * cost})
        elif shared["privacy"] is None:
            self._merge({WITHOUT_NOISE: math.inf})
        else:
            self._merge(shared["privacy"])

    def state_dict(self) -> dict[str, float]:
        """Return the cost of each run."""
        return dict(self._costs)
