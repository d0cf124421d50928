"""Follow a trainer's steps, epochs and time, to tell a monitor when to measure and when the run will end."""

from __future__ import annotations

import math
import time
from typing import Any, Literal

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import Timer

from lightning_sgd._inputs.validation import expect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.length import num_training_steps
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.budget import CHEAP, NUM_PARTS, Choice, Kind, TimeBudget


class Schedule:
    """The interval, the clock and the time budget of one monitor. Its decisions are equal on all ranks.

    Without an interval and without ``default_every_n_steps``, it measures after every epoch. A default interval is
    shortened to a quarter of a short run.

    Attributes:
        interval: The steps and the epochs that were asked for; at least one is ``None``.
        run_length: The optimizer steps of the run, or infinity if they are unknown.
        size: That of the measurement in progress, or else of the last one; see ``budget.sizes``.
        is_final: Whether the measurement in progress, or else the last one, ends the run.
        is_interrupted: Whether an exception has ended the run, so that other ranks may be gone.
        last_count: The steps or epochs at the last decision that did not fail for lack of time.
        last_kind: That of the last measurement.
        measured_at: The optimizer step of the last measurement.
        free_seconds: Measurements may take so much beyond the budget.
        spread_seconds: They may take so much more by the end of the run, in proportion to its progress.
        watches_all_steps: Whether the monitor also follows the steps before its first measurement.
    """

    def __init__(
        self,
        every_n_steps: int | None,
        every_n_epochs: int | None,
        max_overhead: float | None,
        default_every_n_steps: int | None = None,
    ) -> None:
        expect(
            every_n_steps is None or every_n_epochs is None,
            "every_n_epochs",
            "unset when `every_n_steps` is set",
            every_n_epochs,
            "Choose one interval.",
        )
        self.has_default_interval = every_n_steps is None and every_n_epochs is None
        if self.has_default_interval:
            every_n_steps = default_every_n_steps
        self.interval = [every_n_steps, every_n_epochs]
        self.unit: Literal["step", "epoch"]
        if every_n_steps is None:
            self.unit = "epoch"
            every = 1 if every_n_epochs is None else every_n_epochs
        else:
            self.unit = "step"
            every = every_n_steps
        self.budget = TimeBudget(every, max_overhead)
        self.run_length = math.inf
        self.size = 1
        self.is_final = False
        self.is_interrupted = False
        self.last_count: int | None = None
        self.last_kind: Kind | None = None
        self.measured_at: int | None = None
        self.free_seconds = 0.0
        self.spread_seconds = 0.0
        self.watches_all_steps = False
        self._decided_at = 0  # optimizer step
        self._seconds_before = 0.0  # training time until the clock started, less measurements since
        self._clock_start: float | None = None

    # The clock.

    @property
    def seconds(self) -> float:
        """The training time so far, without measurements, by the clock of this rank."""
        if self._clock_start is None:
            return self._seconds_before
        return self._seconds_before + time.perf_counter() - self._clock_start

    def begin_stage(self) -> None:
        """Forget how the last ``fit`` has ended. The clock of one that has failed is still running."""
        self.is_final = False
        self.is_interrupted = False
        self._clock_start = None

    def start(self, trainer: Trainer) -> None:
        """Start the clock when training starts."""
        self.run_length = num_training_steps(trainer)
        self._decided_at = trainer.global_step
        self._clock_start = time.perf_counter()

    def stop(self) -> None:
        """Stop the clock."""
        self._seconds_before = self.seconds
        self._clock_start = None

    # The interval.

    def count(self, trainer: Trainer) -> int:
        """Return the number of optimizer steps or epochs that are done."""
        if self.unit == "step":
            return trainer.global_step
        return int(trainer.fit_loop.epoch_progress.current.processed)  # type: ignore[attr-defined]  # typed as its base

    def is_due(self, trainer: Trainer, ahead: int = 0) -> bool:
        """Return whether a measurement is due at the end of a batch, ``ahead`` optimizer steps from now."""
        step = trainer.global_step + ahead
        if self.unit == "step" and self.budget.is_due(step):
            return True
        if not self.is_short(trainer) or step >= self.run_length:
            return False
        quarter = NUM_PARTS * step // self.run_length
        last_quarter = NUM_PARTS * self._decided_at // self.run_length
        return quarter > last_quarter

    def is_due_after_epoch(self, trainer: Trainer, ahead: int = 0) -> bool:
        """Return whether a measurement is due at the end of an epoch, ``ahead`` epochs after those that are done."""
        return self.unit == "epoch" and self.budget.is_due(self.count(trainer) + ahead)

    def is_short(self, trainer: Trainer) -> bool:
        """Return whether the default interval is longer than a quarter of the run."""
        return (
            self.has_default_interval
            and NUM_PARTS * self._interval_in_steps(trainer) > self.run_length
        )

    def steps_between_measurements(self, trainer: Trainer) -> float:
        """Return the interval in optimizer steps, also before :meth:`start`."""
        steps = self._interval_in_steps(trainer)
        if not self.has_default_interval:
            return steps
        length = num_training_steps(trainer)
        if not math.isfinite(length):
            return steps
        quarter = max(length // NUM_PARTS, 1)
        return min(steps, quarter)

    def num_steps_watched(self, trainer: Trainer) -> int:
        """Return the optimizer steps in which the monitor could have measured."""
        if self.unit == "step" and self.budget.begin is not None and not self.watches_all_steps:
            return trainer.global_step - self.budget.begin
        return trainer.global_step

    def _interval_in_steps(self, trainer: Trainer) -> float:
        if self.unit == "step":
            return self.budget.every
        batches = self.budget.every * trainer.num_training_batches
        return batches * len(trainer.optimizers) / trainer.accumulate_grad_batches

    # The end of the run.

    def ends_within(self, trainer: Trainer, num_steps: int) -> bool:
        """Return whether the run reaches its planned length within so many optimizer steps."""
        return trainer.global_step + num_steps >= self.run_length

    def may_end_within(self, trainer: Trainer, num_steps: int, *, ends_epoch: bool) -> bool:
        """Return whether ``EarlyStopping`` or ``max_time`` may end the run so soon, too; ranks may disagree."""
        if ends_epoch and any(
            each.wait_count + 1 >= each.patience for each in trainer.early_stopping_callbacks
        ):
            return True
        for timer in _timers(trainer):
            left = timer.time_remaining()
            if left is None:
                continue
            if left * trainer.global_step <= 2 * num_steps * timer.time_elapsed():
                return True
        return self.ends_within(trainer, num_steps)

    # Measurements.

    def choose(self, trainer: Trainer, count: int, *, is_last: bool) -> Choice | None:
        """Return the measurement that the budget allows after ``count`` steps or epochs, if any; a collective."""
        self._decided_at = trainer.global_step
        self.is_final = is_last or self.ends_within(trainer, 0)
        seconds, progress = self._agreed_progress(trainer)
        if self.budget.max_overhead is not None:
            # The training time that would pay for these seconds.
            free = self.free_seconds + self.spread_seconds * (progress or 1.0)
            seconds += free / self.budget.max_overhead
        if self.is_final:
            progress = 1.0
        return self.budget.choose(count, seconds, progress)

    def is_redundant(self, trainer: Trainer, *, is_last: bool) -> bool:
        """Return whether this step has been measured, and in enough detail if it is the last one."""
        sizes = self.budget.sizes
        was_partial = self.last_kind == CHEAP or self.size < min(sizes.final, sizes.full)
        return trainer.global_step == self.measured_at and not (is_last and was_partial)

    def size_first(self, full_seconds: float, step_seconds: float) -> None:
        """Size the first measurement, given the time of a full one and that of a step, which is 0 if unknown."""
        self.budget.full_cost = full_seconds
        run_seconds = step_seconds * self.run_length if math.isfinite(self.run_length) else 0.0
        if self.is_final:
            self.size = self.budget.final_size(run_seconds)
        else:
            self.size = self.budget.first_size(run_seconds)

    def skip(self, count: int) -> None:
        """Decide again one interval after ``count`` steps or epochs."""
        self.budget.skip(count)
        self.last_count = count

    def record(
        self, trainer: Trainer, kind: Kind, count: int, seconds: float, first_calls: float
    ) -> None:
        """Charge a measurement, except for the ``first_calls`` of the first one; a collective."""
        self._seconds_before -= seconds
        is_first = self.budget.begin is None
        once = min(first_calls, seconds) if is_first else 0.0
        # The slowest rank counts: all schedules must stay equal, or one rank would measure without the others.
        cost, once = reduce_max(trainer, [seconds - once, once])
        self.budget.record(kind, count, cost, once, self.size)
        self.measured_at = trainer.global_step
        self.last_count = count
        self.last_kind = kind

    def _agreed_progress(self, trainer: Trainer) -> tuple[float, float]:
        """Return the training time and the completed fraction of the run (0 if unknown), equal on all ranks."""
        if not self.budget.needs_time:
            return 0.0, 0.0
        # One collective gives both: the maximum of the negative times is the shortest time.
        own = [-self.seconds, _fraction_of_max_time(trainer)]
        negative_seconds, progress_in_time = reduce_max(trainer, own)
        progress_in_steps = trainer.global_step / max(self.run_length, 1)
        return -negative_seconds, max(progress_in_time, progress_in_steps)

    # State.

    def reset(self) -> None:
        """Restore the state before the first measurement."""
        self.budget.reset()
        self.last_count = None
        self.last_kind = None
        self.measured_at = None
        self._seconds_before = 0.0

    def state_dict(self) -> dict[str, Any]:
        """Return what the next decision depends on."""
        return {
            "last_count": self.last_count,
            "last_rung": self.last_kind,
            "measured_at": self.measured_at,
            "measured_size": self.size,
            "seconds": self.seconds,
            "schedule": self.budget.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.last_count = state_dict["last_count"]
        self.last_kind = state_dict["last_rung"]
        step = self.last_count if self.unit == "step" else None
        self.measured_at = state_dict.get("measured_at", step)
        self.size = state_dict.get("measured_size", self.budget.sizes.full)
        self._seconds_before = state_dict["seconds"]
        self.budget.load_state_dict(state_dict["schedule"])


def _timers(trainer: Trainer) -> list[Timer]:
    return [each for each in trainer.callbacks if is_instance(each, Timer)]  # type: ignore[attr-defined]  # set by a connector


def _fraction_of_max_time(trainer: Trainer) -> float:
    """Return the elapsed fraction of ``max_time``; 0 without one, or if ``min_steps`` prolongs the run beyond it."""
    for timer in _timers(trainer):
        left = timer.time_remaining()
        if left is not None and left > 0:
            elapsed = timer.time_elapsed()
            return elapsed / (elapsed + left)
    return 0.0
