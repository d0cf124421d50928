"""Protocols through which plug-ins query each other. Third-party strategies may implement them too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.functional.noise.noise_scale import NoiseScale

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from lightning.pytorch import Trainer
    from torch.optim import Optimizer


@runtime_checkable
class CountsTraffic(Protocol):
    """A strategy that counts its traffic."""

    @property
    def traffic(self) -> Traffic | None:
        """Bytes, messages and seconds for this rank since the start of the run. ``None`` on a single rank."""


class SharedReplica(Protocol):
    """Weights that one optimizer trains."""

    @property
    def is_shared(self) -> bool:
        """Whether all ranks have the same weights."""


@runtime_checkable
class HasReplicas(Protocol):
    """A strategy whose ranks may have different weights."""

    @property
    def replicas(self) -> Sequence[SharedReplica]:
        """One for each optimizer."""


@runtime_checkable
class SharesWeights(Protocol):
    """A strategy whose ranks update the same memory."""

    lockstep: bool
    """Whether all ranks see the same weights after each step."""

    def private_weights(self) -> AbstractContextManager[None]:
        """Give this rank its own weights for a block, and discard changes to them afterwards."""


LAST_ITERATE = "last_iterate"
"""The entry of a checkpoint with the weights that :meth:`SavesRanks.save_instead` has replaced."""


@runtime_checkable
class SavesRanks(Protocol):
    """A strategy that reads each rank's weights from the checkpoint that Lightning has assembled."""

    def save_instead(self, values: Mapping[str, Tensor]) -> None:
        """Write these entries into the ``state_dict`` of that checkpoint, but resume from those that they replace."""

    def note_swapped_out(self, trained: Mapping[str, Tensor]) -> None:
        """Resume from these weights, in whose place the module holds others while that checkpoint is saved."""


@runtime_checkable
class SharesMeans(Protocol):
    """A strategy that counts a callback's means over the ranks, and keeps them for further uses at the same step."""

    def shared_mean(
        self, tensors: Sequence[Tensor], all_reduce: Callable[[], Sequence[Tensor]]
    ) -> Sequence[Tensor]:
        """Return the mean of tensors, from ``all_reduce`` or from an earlier call; a collective."""


class StepReport(Protocol):
    """The outcome of combining the gradients of all workers in one step."""

    step: int | None
    num_workers: int
    weights: Tensor | None
    dropped: tuple[int, ...]
    absent: tuple[int, ...]
    distances: Tensor | None
    norms: Sequence[float]


class Faults(Protocol):
    """The faults that a strategy has seen in the workers' gradients."""

    def suspects(self) -> dict[int, str]:
        """Return the record of each replica or micro-batch that has too many of them."""


@runtime_checkable
class ReportsAggregation(Protocol):
    """A strategy that aggregates worker gradients and reports the outcome."""

    faults: Faults

    @property
    def reports(self) -> Sequence[StepReport]:
        """The report of the last step of each optimizer."""

    def request_distances(self, wanted: bool) -> None:
        """Enable or disable measuring the distance between each worker's gradient and the aggregate."""


@runtime_checkable
class CutsGradients(Protocol):
    """A strategy that may shard gradients across ranks."""

    @property
    def cuts_gradients(self) -> bool:
        """Whether gradients are sharded in this run."""


def refuse_cut_gradients(trainer: Trainer, name: str, remedy: str) -> None:
    """Raise if per-layer gradients will not be available at the optimizer step."""
    strategy = trainer.strategy
    cuts = isinstance(strategy, CutsGradients) and strategy.cuts_gradients
    got = Words(f"{type(strategy).__name__}, which shards them")
    expect(not cuts, "strategy", f"one that keeps full gradients for {name}", got, remedy)


@runtime_checkable
class GivesVotes(Protocol):
    """A strategy whose optimizers get the outcome of a vote in place of the gradient."""

    @property
    def gives_votes(self) -> bool:
        """Whether gradients are replaced by votes in this run."""


class StepGroup(NamedTuple):
    """The ranks that take an optimizer step together, or skip it together.

    Attributes:
        average: Returns the mean of a short vector over these ranks, which may edit it; a collective.
        is_trusted: Whether one rank's own losses and gradients may decide for the others.
    """

    ranks: Sequence[int]
    average: Callable[[Tensor], list[float]] = Tensor.tolist
    is_trusted: bool = True


@runtime_checkable
class SkipsSteps(Protocol):
    """A strategy that keeps the gradient of a skipped step out of its own state."""

    def allow_skips(self, is_skipped: Callable[[Optimizer], bool]) -> None:
        """Take the function that judges the present step, or raise if none can be skipped in this run."""

    def step_group(self, optimizer: Optimizer) -> StepGroup:
        """Return the ranks that take the present step with this one."""


def skips_bad_steps(trainer: Trainer) -> bool:
    """Return whether the run has ``SkipBadSteps``, which findings then need not recommend."""
    callbacks: list[object] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    return any(getattr(each, "skips_bad_steps", False) for each in callbacks)


@runtime_checkable
class MeasuresAtIntervals(Protocol):
    """A callback that takes periodic measurements."""

    def steps_between_measurements(self, trainer: Trainer) -> float:
        """Return the interval in optimizer steps."""


@runtime_checkable
class KeepsRandomStates(Protocol):
    """A callback or strategy that saves the global RNG states in checkpoints."""

    keeps_random_states: bool


@runtime_checkable
class PlansSteps(Protocol):
    """A callback that changes how many batches make an optimizer step."""

    @property
    def is_plan_exact(self) -> bool:
        """Whether the step counts are exact, rather than upper bounds."""

    def steps_by_epoch(self, trainer: Trainer) -> Iterable[int]:
        """Return the optimizer steps of each epoch; the last value holds for all later ones."""

    def num_planned_steps(self, trainer: Trainer) -> float:
        """Return the total number of optimizer steps in the run, or infinity if unknown."""


@runtime_checkable
class ReplaysBatches(Protocol):
    """A callback that may train on each batch several times."""

    @property
    def steps_per_batch(self) -> int:
        """The number of optimizer steps on each batch."""


@runtime_checkable
class BeginsLater(Protocol):
    """A plug-in that changes nothing before a certain step."""

    def first_effect(self, trainer: Trainer) -> tuple[float, str]:
        """Return the first optimizer step that it affects, and the setting that determines this step."""


@runtime_checkable
class MeasuresNoiseScale(Protocol):
    """A callback that measures the batch size at which noise and signal in the gradients are equal."""

    @property
    def noise_scale(self) -> NoiseScale | None:
        """The gradient noise scale over recent measurements, equal on all ranks. ``None`` before the first one."""
