"""Sources that give several gradients at the same weights, from a collector that monitors share."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, ClassVar, Protocol

from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._tensors.samples import has_plain_batches, loader_batch_size
from lightning_sgd.callbacks._monitoring.budget import Sizes
from lightning_sgd.callbacks._monitoring.extra_batches import can_draw
from lightning_sgd.callbacks._monitoring.gradient_collector import NUM_TIMED, GradientCollector
from lightning_sgd.callbacks._monitoring.messages import Trouble
from lightning_sgd.callbacks._monitoring.recorders.recorder import (
    FinishedStep,
    NoiseEstimate,
    Recorder,
)
from lightning_sgd.callbacks._monitoring.schedule import Schedule
from lightning_sgd.data.effective_batch import samples_per_step
from lightning_sgd.functional.distributed.skew import num_copies
from lightning_sgd.functional.noise.gradient_sample import GradientSample
from lightning_sgd.functional.noise.noise_scale import gradient_noise
from lightning_sgd.sampling.priority_loader import PriorityDataLoader


class Client(Protocol):
    """What these sources ask of their monitor."""

    min_gradients: ClassVar[int]
    min_final_gradients: ClassVar[int]
    num_sample_copies: ClassVar[int]
    collector: GradientCollector
    log_layers: bool

    @property
    def schedule(self) -> Schedule:
        """It sizes the sample."""

    def idle_reason(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return why nothing can be measured; empty if something can."""

    def num_affordable(self, trainer: Trainer, pass_seconds: float) -> int:
        """Return how many gradients to collect."""


class Collected(Recorder):
    """Give the sample of the monitor's collector, which all ranks hold."""

    is_successive = False
    needs_steps = False

    def __init__(self, monitor: Client, reason: str | None = None) -> None:
        self._monitor = monitor
        self.reason = reason

    @property
    def collector(self) -> GradientCollector:
        """The monitor's collector, which a ``fit`` may replace by a shared one."""
        return self._monitor.collector

    @property
    def is_auto(self) -> bool:
        """Whether ``auto`` has chosen this source."""
        return self.reason is not None

    @property
    def last_trouble(self) -> Trouble | None:
        """Why the last sample holds no two gradients."""
        return self.collector.trouble

    def describe(self, trainer: Trainer) -> MessageLike:
        """Say what is collected, and why ``auto`` has chosen it."""
        num_passes = self._monitor.schedule.budget.sizes.full
        collected = self.collector.describe(trainer, trainer.lightning_module, num_passes)
        return collected + (detail(f" (because {self.reason})") if self.reason else "")

    def why_idle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the collector's obstacle."""
        return self.collector.obstacle(trainer, pl_module)

    def has_sample(self, trainer: Trainer, is_final: bool) -> bool:
        """Return true: the collector makes one when it is asked."""
        return True

    def peak_bytes(self, trainer: Trainer, pl_module: LightningModule) -> int:
        """Estimate the memory for collecting and analyzing a sample."""
        return self.collector.peak_bytes(trainer, pl_module, self._monitor.num_sample_copies)

    def sample(self, trainer: Trainer, is_final: bool) -> GradientSample | None:
        """Return the gradients; a collective."""
        return self.collector.sample(trainer, trainer.lightning_module, monitor=self._monitor)

    def estimate_noise(self, trainer: Trainer, is_final: bool) -> NoiseEstimate | None:
        """Compare the gradients of the sample; a collective."""
        sample = self.sample(trainer, is_final)
        if sample is None or len(sample.rows) < 2:
            return None
        parts = {"": slice(None), **(sample.layers if self._monitor.log_layers else {})}
        noises = {
            name: gradient_noise(sample.rows[:, part], sample.batch_size)
            for name, part in parts.items()
        }
        batch_size = self._batch_of_step(trainer, sample.batch_size)
        is_same = self._has_same_data(trainer, sample.rows)
        return NoiseEstimate(sample.step, noises, batch_size, list(sample.layers), is_same)

    def _has_same_data(self, trainer: Trainer, rows: Tensor) -> bool:
        """Return whether every rank has given the first gradient, from a batch of training."""
        num_ranks = samples_per_step(trainer, 1) // trainer.accumulate_grad_batches
        is_drawn = self.takes_passes and not self.keeps_batches(trainer)
        return num_ranks > 1 and not is_drawn and num_copies(rows[0], rows) >= num_ranks

    def state_dict(self) -> dict[str, Any]:
        return {"rejection": self.reason} if self.reason else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.reason = state_dict.get("rejection")

    def _batch_of_step(self, trainer: Trainer, size: int) -> int:
        """Return the samples of an optimizer step, from the size of the batches that were measured."""
        loader = trainer.train_dataloader
        declared = loader_batch_size(loader) or 1
        is_collated = has_plain_batches(loader) or isinstance(loader, PriorityDataLoader)
        # Extra batches may have a size of their own, and the batches of a step may be incomplete.
        if is_collated and (self.collector.batch_size or (declared > 1 and not self.takes_passes)):
            return samples_per_step(trainer, declared)
        if self.collector.source == "ranks":  # a gradient is the mean over a rank's micro-batches
            return samples_per_step(trainer, size) // trainer.accumulate_grad_batches
        return samples_per_step(trainer, size)


class ExtraPasses(Collected):
    """Take passes over extra batches between steps. Those of a stream cannot be drawn, and are kept from training.

    ``is_due_within`` tells whether a measurement is due in so many optimizer steps.
    """

    takes_passes = True

    def __init__(
        self,
        monitor: Client,
        is_due_within: Callable[[Trainer, int], bool],
        reason: str | None = None,
    ) -> None:
        super().__init__(monitor, reason)
        self._is_due_within = is_due_within

    def why_idle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the collector's obstacle, or that too few batches can be kept."""
        needed = self._monitor.min_gradients
        if self.collector.kept.limit * trainer.world_size < needed:
            remedy = f"`source='microbatches'` with `accumulate_grad_batches={needed}`"
            return f"the batches of the stream are too large to keep; use {remedy}"
        return super().why_idle(trainer, pl_module)

    def keeps_batches(self, trainer: Trainer) -> bool:
        """Return whether the data is a stream."""
        return not can_draw(trainer.train_dataloader)

    def has_sample(self, trainer: Trainer, is_final: bool) -> bool:
        """Return whether there are enough batches."""
        num_kept = self.collector.kept.num_seen * trainer.world_size
        return not self.keeps_batches(trainer) or num_kept >= self._monitor.min_gradients

    def sizes(self, num_ranks: int) -> Sizes:
        """Return sample sizes that keep all ranks busy."""
        monitor = self._monitor
        full = self.collector.num_gradients
        smallest, final = (
            min(num_ranks * max(math.ceil(num / num_ranks), NUM_TIMED), full)
            for num in (monitor.min_gradients, monitor.min_final_gradients)
        )
        return Sizes(full, smallest, final, math.lcm(num_ranks, monitor.min_gradients))

    def remedy(self, can_take_passes: bool) -> str:
        """Name what limited the number of passes."""
        if self._monitor.schedule.size < self._monitor.schedule.budget.sizes.full:
            return "raise `max_overhead`"
        is_short = 0 < self.collector.kept.num_seen < self.collector.kept.num_wanted
        return "raise `every_n_steps`, or train for longer" if is_short else "raise `num_batches`"

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:
        """Keep the batch of a stream."""
        if not self.keeps_batches(trainer):
            return
        kept = self.collector.kept
        if kept.num_seen or not self._monitor.idle_reason(trainer, trainer.lightning_module):
            num = math.ceil(self._monitor.schedule.budget.sizes.full / trainer.world_size)
            ahead = math.ceil(num / trainer.accumulate_grad_batches)
            kept.add(trainer, batch, num, self._is_due_within(trainer, ahead))


class SingleStep(Collected):
    """Record the micro-batches or the ranks of one optimizer step per measurement.

    ``count_if_due`` returns the schedule's count if the step that begins should be recorded, and otherwise ``None``.
    """

    waits_for_hooks = False
    starts_measurements = True

    def __init__(self, monitor: Client, count_if_due: Callable[[Trainer], int | None]) -> None:
        super().__init__(monitor)
        self._count_if_due = count_if_due
        self._awaited: tuple[int, int] | None = None  # count and step at which the recording began

    def prepare(self, trainer: Trainer) -> None:
        """Raise if a step has only one gradient."""
        assert self.collector.steps is not None
        self.collector.steps.refuse_single_gradients(trainer)

    def remedy(self, can_take_passes: bool) -> str:
        """Name the source whose sample can grow."""
        return "use `source='extra'`"

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:
        """If a measurement is due, record the gradients of the step that begins."""
        assert self.collector.steps is not None
        count = self._count_if_due(trainer) if self._awaited is None else None
        module = trainer.lightning_module
        if count is not None and self.collector.begin_step(trainer, module, batch_idx):
            self._awaited = count, trainer.global_step
        if self._awaited is not None:
            self.collector.steps.begin_batch(trainer, batch, batch_idx)

    def before_backward(self, trainer: Trainer, loss: Tensor | None = None) -> None:
        """Start recording the gradients of this backward pass."""
        assert self.collector.steps is not None
        self.collector.steps.set_recording(True)

    def after_backward(self, trainer: Trainer) -> None:
        """Stop recording."""
        assert self.collector.steps is not None
        self.collector.steps.set_recording(False)

    def finish_step(self, trainer: Trainer) -> FinishedStep | None:
        """Make the sample if the recorded step has ended; a collective."""
        if self._awaited is None or self._awaited[1] == trainer.global_step:
            return None
        count, _ = self._awaited
        self._awaited = None
        seconds = self.collector.finish_step(trainer)
        if self.collector.sample(trainer, trainer.lightning_module) is None:
            return None
        return FinishedStep(count, seconds)

    def remove_hooks(self) -> None:
        """Remove hooks from the parameters."""
        assert self.collector.steps is not None
        self.collector.steps.abandon()
