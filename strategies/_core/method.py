"""The hooks that a strategy implements, and what its base class provides to the code that runs it."""

# ruff: noqa: B027  # most hooks are optional

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any, ClassVar

from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._run.message import MessageLike
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._checkpoints.kept_exchanges import KeptExchanges
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._core.step_clock import StepClock
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._stopping.preemption import SharedStop
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class Method(ABC):
    """The hooks of a strategy. All ranks call them together, so they may communicate; the descriptions may not."""

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
    )
    """Every key that is logged."""

    own_keys: tuple[str, ...] = ()
    """Keys of :meth:`own_state`, by which a checkpoint of another strategy is known."""

    def choose(self, checkpoint: Mapping[str, Any] | None) -> None:
        """Decide what the arguments leave open: as ``fit`` starts, and again before it resumes from a checkpoint."""

    @abstractmethod
    def begin(self) -> None:
        """Reset everything for a new run."""

    def take_over(self, replica: OptimizerParameters) -> None:
        """Check an optimizer before its first step: after :meth:`begin`, or when it has replaced another."""

    @abstractmethod
    def describe(self) -> MessageLike:
        """Describe what is exchanged and when, to continue "2 ranks, 5.2 kB of parameters each, …"."""

    def describe_alone(self) -> MessageLike:
        """Describe what still happens on one rank; empty if nothing does."""
        return self.describe()

    def before_step(self, replica: OptimizerParameters) -> None:
        """Process complete gradients before they are unscaled, clipped and used; counts do not include this step."""

    def before_update(self, optimizer: Optimizer) -> None:
        """Act after all hooks of a step, right before the optimizer updates the weights."""

    @abstractmethod
    def after_step(self, replica: OptimizerParameters) -> None:
        """Communicate, or not, after an optimizer step of this rank; counts include this step."""

    def restart(self, reloaded: list[Tensor]) -> None:
        """Drop the state that belongs to the earlier values of some parameters."""

    def own_metrics(self) -> dict[str, float]:
        """Return further metrics of this rank by key."""
        return {}

    def own_state(self) -> dict[str, Any]:
        """Return state of this rank: tensors, numbers, strings, lists and dictionaries."""
        return {}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state` of this rank."""

    def shared_state(self) -> dict[str, Any]:
        """Return state that is the same on all ranks."""
        return {}

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`shared_state`, possibly on another number of ranks."""


class Family(Method):
    """What the base classes implement for a family of methods. Collaborators see no more of a strategy than this."""

    exchange: Collectives | None = None
    averaged_model: ModelAverage | None = None
    reloads: ReloadWatch | None = None
    step_clock: StepClock | None = None
    shared_stop: SharedStop | None = None

    replicas_are_jobs = False
    """Whether each replica has a Trainer and a process group of its own."""

    in_background = False
    """Whether a subclass communicates while it computes, which takes one more process group."""

    steps_slices: ClassVar[bool] = False
    """Whether an optimizer step updates only a slice of the weights, which :meth:`after_step` completes."""

    exchanged: ClassVar[str] = "parameters"
    """What the start message gives the size of."""

    save_distributed_checkpoint = False
    """Whether a checkpoint is a folder in which each rank writes its own part."""

    @property
    def could_distribute_checkpoints(self) -> bool:
        """Whether the strategy has the argument ``save_distributed_checkpoint``, and it is not set."""
        return False

    @cached_property
    def kept(self) -> KeptExchanges:
        """What the validation and the checkpoints of one step share."""
        return KeptExchanges()

    @property
    def overlaps_exchanges(self) -> bool:
        """Whether bytes travel while this rank computes."""
        return self.in_background

    @property
    def traffic(self) -> Traffic | None:
        """Bytes, messages and seconds of this rank since the start of the training; ``None`` on one rank."""
        return None if self.exchange is None else self.exchange.traffic

    @property
    def num_ranks(self) -> int:
        """Number of ranks in the training."""
        return 1 if self.exchange is None else self.exchange.num_ranks

    @property
    @abstractmethod
    def has_failed_rank(self) -> bool:
        """Whether a rank has failed, so that nothing can be exchanged."""

    @property
    def num_replica_steps(self) -> int:
        """Steps that the first optimizer has taken on this rank."""
        return self.replicas[0].num_steps if self.replicas else 0

    @cached_property
    def logs(self) -> str:
        """The metric keys as the start message names them."""
        patterns = [f"{key.split('/')[0]}/*" for key in self.metric_keys]
        return ", ".join(dict.fromkeys(patterns))  # each one once, in their order

    @property
    def has_gradient_state(self) -> bool:
        """Whether :meth:`before_step` applies state that :meth:`restart` drops."""
        return True

    def uses_earlier_weights(self, replica: OptimizerParameters) -> bool:
        """Tell whether :meth:`after_step` will apply such state, so that a reload must be known by then."""
        return False

    @property
    def validates_averaged_model(self) -> bool:
        """Whether validation uses the averaged model, rather than each rank's own."""
        return True

    def paused_for_hooks(self) -> AbstractContextManager[None]:
        """Prepare all ranks for hooks that read and swap the weights: those of a validation or checkpoint."""
        return nullcontext()

    def prepare_train_end(self) -> None:
        """Prepare all ranks for the hooks of the end of training."""

    def finish_without_steps(self) -> None:
        """Leave the averaged model on every rank, after a resume with no step left."""
        self.prepare_train_end()
        self.finalize()

    def is_empty_step(self, replica: OptimizerParameters) -> bool:
        """Tell whether this step has no gradients on any rank, and so must not count."""
        return False

    def after_empty_step(self, replica: OptimizerParameters) -> None:
        """Take the place of :meth:`after_step`."""

    def mark_diverged(self) -> None:
        """Expect ranks to differ from now on."""
        if self.averaged_model is not None:
            self.averaged_model.mark_diverged()

    def finalize(self) -> None:
        """Leave the averaged model on every rank."""
        if self.averaged_model is not None:
            self.averaged_model.finalize()

    @property
    @abstractmethod
    def replicas(self) -> Sequence[OptimizerParameters]:
        """What this rank trains, one per optimizer; empty outside of training."""

    @abstractmethod
    def average_over_ranks(
        self, state: Mapping[str, Any], exchange: Collectives
    ) -> Mapping[str, Any]:
        """Average over the ranks a model that a callback put in place, such as weight averaging's.

        Args:
            exchange: Connects all ranks, which call this together.
        """

    def start_from_average(self) -> None:
        """Start all ranks from the averaged model, because the checkpoint has no per-rank state for them."""

    def start_without_state(self) -> None:
        """Start from each rank's own weights alone, because the checkpoint has another number of optimizers."""

    @abstractmethod
    def rank_state(self, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """Return the part of a checkpoint that belongs to this rank."""

    def compensates(self) -> bool:
        """Tell whether the method scales the learning rate, which it must do before an update."""
        return False

    @property
    def replaces_all_reduce(self) -> bool:
        """Whether the next step combines gradients in place of DDP."""
        return False

    @property
    def leaves_local_gradients(self) -> bool:
        """Whether user code finds this rank's own gradients after the backward pass, where DDP has their mean."""
        return self.replaces_all_reduce

    @property
    def needs_gradients(self) -> bool:
        """Whether :meth:`before_step` acts, so that the next step must go through Lightning."""
        return self.replaces_all_reduce

    def follow_parameters(self, replica: OptimizerParameters) -> None:
        """Follow layers that were frozen or unfrozen since the last step."""
        replica.update()
