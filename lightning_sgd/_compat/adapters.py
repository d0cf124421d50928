"""Released functions and classes whose successors take other arguments. The package itself uses none of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, get_args

from torch import Tensor

from lightning_sgd.callbacks import gaussianity_monitor
from lightning_sgd.callbacks._monitoring.look_schedule import LookKind, LookSchedule
from lightning_sgd.callbacks.communication_monitor.rank_table import rank_table
from lightning_sgd.callbacks.rank_monitor import history
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.functional.optim import novograd
from lightning_sgd.functional.optim.kernels import squared_norms
from lightning_sgd.functional.robust import robust_statistics
from lightning_sgd.functional.sampling.priority_sampling import WeightNorm

WEIGHT_NORMS = get_args(WeightNorm)


def majority(said: Sequence[robust_statistics.Value]) -> robust_statistics.Value | None:
    """Return the value held by more than half of the entries, if any."""
    return robust_statistics.majority(said)


def novograd_coefficients_(
    grads: list[Tensor],
    second_moments: Tensor,
    largest: Tensor | None,
    steps: Tensor | None,
    settings: novograd.NovoGradSettings,
) -> novograd.NovoGradCoefficients:
    """Update the second moments from gradients instead of their squared norms."""
    squares = squared_norms(grads, second_moments.dtype)
    return novograd.novograd_coefficients_(squares, second_moments, largest, steps, settings)


def traffic_table(ranks: Sequence[tuple[Traffic, float]]) -> str:
    """Return the Markdown table of all ranks without its last two columns, work time and host."""
    lines = rank_table(ranks, hosts=[""] * len(ranks)).splitlines()
    return "\n".join(f"{line.rsplit('|', 3)[0]}|" for line in lines)


def describe_falls(
    quantity: str, names: Sequence[str], times: Sequence[int], values: Tensor, alive: Tensor
) -> str:
    """Describe a measure over time, with one ``alive`` mask of shape (layers,) for all times."""
    return history.describe_falls(quantity, names, times, values, alive.expand_as(values))


class Series(NamedTuple):
    """One measure over time, without the mask of live layers."""

    quantity: str
    times: list[int]
    values: Tensor


class GaussianityHistory(gaussianity_monitor.GaussianityHistory):
    """A history that takes ``verdicts`` before ``values``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        order = "times", "verdicts", "values", "quantiles", "tested"
        super().__init__(**dict(zip(order[: len(args)], args, strict=True)), **kwargs)


class TickSchedule(LookSchedule):
    """A schedule for a run of unknown length, in which the final measurement must fit the budget too."""

    def __init__(
        self,
        every: int,
        max_overhead: float | None,
        full_every: int = 1,
        can_glance: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        order = ["next_tick", "begin", "last_full", "spent", "spent_on_glances"]
        order += ["look_cost", "glance_cost"]
        state = dict(zip(order[: len(args)], args, strict=True))
        super().__init__(every, max_overhead, full_every, can_glance, **state, **kwargs)

    def choose(self, now: int, seconds: float, *, last: bool = False) -> LookKind | None:  # type: ignore[override]  # as released
        """Return the kind of the next measurement, if any; the ``last`` one does not wait for ``full_every``."""
        full_every = self.full_every
        self.full_every = 1 if last else full_every
        choice = super().choose(now, seconds)
        self.full_every = full_every
        return None if choice is None else choice.kind

    def record(self, rung: LookKind, now: int, cost: float) -> None:  # type: ignore[override]  # as released
        """Charge a measurement."""
        super().record(rung, now, cost)
