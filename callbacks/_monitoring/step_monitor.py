"""The base of monitors that take their gradients from the training steps where they can."""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Literal, TypeAlias

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import expect_one_of, warn_no_effect
from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.instances import numbered_key
from lightning_sgd._run.length import num_training_steps
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.shards import refuse_flattened_model
from lightning_sgd.callbacks._monitoring import messages
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientSource, holds_whole_model
from lightning_sgd.callbacks._monitoring.gradient_monitor import GradientMonitor
from lightning_sgd.callbacks._monitoring.recorders.recorder import Follower, Recorder

Source: TypeAlias = Literal["auto", "extra", "microbatches", "ranks"]

NUM_POINTS = 60
"""The default interval gives so many points per run, within the next two limits."""
MIN_INTERVAL = 4
MAX_INTERVAL = 100
OPEN_ENDED_INTERVAL = 20
"""The default interval of a run of unknown length."""
FREE_SECONDS = 1.0
"""Every step is recorded until that has taken so much more than its half of the budget."""


class StepMonitor(GradientMonitor):
    """Measure from a recorder of all steps with ``source="auto"``, and as a :class:`GradientMonitor` otherwise.

    If the recorder rejects the run, extra passes take over. They also continue a checkpoint that was made with them.
    """

    _is_auto = False
    _pools_passes = False  # whether extra passes that take over keep the short interval
    _recording_seconds = 0.0

    @property
    def recorder(self) -> Recorder | None:
        """What follows the training steps; ``None`` while gradients come from the collector."""
        return self._recorder if self._recorder.collector is None else None

    @recorder.setter
    def recorder(self, recorder: Recorder | None) -> None:
        self._recorder = self._make_collected() if recorder is None else recorder

    def choose_source(self, source: Source, *, wants_passes: bool) -> GradientSource:
        """Return the collector's source, given whether an argument of extra passes is set; call it first."""
        expect_one_of(source, Source, "source", "The default is 'auto'.")
        self._is_auto = source == "auto" and not wants_passes
        return "extra" if source == "auto" else source

    @abstractmethod
    def make_recorder(self) -> Recorder:
        """Create an empty recorder."""

    @property
    def recording_seconds(self) -> float:
        """Time that following the steps has taken, besides the measurements."""
        return self._recording_seconds + self._recorder.hook_seconds

    def reset(self) -> None:
        """Clear the results, and begin with the recorder again."""
        super().reset()
        self._recorder = self.make_recorder() if self._is_auto else self._make_collected()
        self._recording_seconds = 0.0

    def refuse_shards(self, pl_module: LightningModule) -> None:
        """Accept FSDP2 if the steps are recorded."""
        if not self._recorder.is_auto:
            super().refuse_shards(pl_module)
        refuse_flattened_model(pl_module, type(self).__name__)

    def _conclude(self, trainer: Trainer, pl_module: LightningModule) -> tuple[list[Finding], str]:
        """Also warn if a default monitor has no result and has not said so."""
        self._can_take_passes = self.collector.obstacle(trainer, pl_module) is None
        is_silent = self._recorder.is_auto and not self._has_result() and not self._warning
        is_trial = trainer.fast_dev_run or not trainer.global_step  # type: ignore[attr-defined]  # set by a connector
        if is_silent and not is_trial and trainer.is_global_zero:
            trouble = self._recorder.last_trouble
            short = f"the run ended at step {trainer.global_step}; train for longer"
            reason = self.obstacle(trainer, pl_module) or (trouble.reason if trouble else short)
            warn_no_effect(f"{type(self).__name__} is idle: it has no result, because {reason}.")
        return super()._conclude(trainer, pl_module)

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        self._can_take_passes = self.collector.obstacle(trainer, pl_module) is None
        return super()._interpret_so_far(trainer, pl_module)

    def steps_between_measurements(self, trainer: Trainer) -> float:
        """Return the interval in optimizer steps, also to an earlier callback's startup checks."""
        if self._last_count is None:
            self._plan(trainer)
        return super().steps_between_measurements(trainer)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Observe the steps as for extra passes, in case these take over."""
        self.takes_passes = self.collector.takes_passes
        super().on_fit_start(trainer, pl_module)
        # EarlyStopping fails without its value, and the steps give none before the first interval.
        watched = (getattr(each, "monitor", None) for each in trainer.callbacks)  # type: ignore[attr-defined]  # set by a connector
        suffix = self._instance(trainer).suffix
        keys = [*self.metric_keys, *(numbered_key(key, suffix) for key in self.metric_keys)]
        key = next((key for key in watched if key in keys), None)
        if key and self._is_auto and not self._restored and holds_whole_model(trainer):
            self._recorder = self._make_collected(f"a callback needs `{key}` from the start")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Set the default interval, which depends on the source and the length of the run."""
        if self._unsupported:  # only now: DeepSpeed restores a checkpoint after `on_fit_start`
            self._recorder = self._make_collected()
        self._plan(trainer)
        if self._last_count is None and self._recorder.needs_steps:
            self._last_count = self._count(trainer)
            self.schedule.skip(self._last_count)
        super().on_train_start(trainer, pl_module)

    def on_before_optimizer_step(
        self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer
    ) -> None:
        """Record the gradient before it is clipped."""
        self._record_with(lambda follower: follower.before_step(trainer, optimizer))

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Finish the record, name the source once it is known, and measure if it is due."""
        self._record_with(lambda follower: follower.end_batch(trainer))
        if self._recorder.obstacle:
            self._fall_back(trainer, pl_module, self._recorder.obstacle)
        elif self._is_waiting:
            self._start(trainer, pl_module)
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        trouble = self._recorder.last_trouble
        if self._recorder.reason and trouble and trouble.is_permanent and not self._warning:
            # To warn: a stream's obstacle shows only in its first passes.
            self._start(trainer, pl_module)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure what is left, and print the end message."""
        self._record_with(lambda follower: follower.remove_hooks())
        if self._is_waiting and not self._recorder.is_settled:
            super()._start(trainer, pl_module)
        super().on_train_end(trainer, pl_module)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the schedule and the recorder."""
        own = self._recorder.state_dict()
        if self.recorder is not None:
            own = {"recorder": own | {"seconds": self.recording_seconds}}
        return super().state_dict() | own

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._recorder = self._make_collected()
        if self._is_auto and "recorder" in state_dict:
            state_dict = state_dict["recorder"]
            self._recorder = self.make_recorder()
            self._recording_seconds = state_dict["seconds"]
        self._recorder.load_state_dict(dict(state_dict))

    def _followers(self) -> list[Follower]:
        return [self._recorder]

    def _has_result(self) -> bool:
        return bool(self.times)

    def _log(self, trainer: Trainer, values: Mapping[str, float], num_uncounted: int) -> None:
        self._recorder.note_measurement(trainer.global_step, bool(values))
        self._pace(trainer)
        super()._log(trainer, values, num_uncounted)

    def _pace(self, trainer: Trainer) -> None:
        """Space the next recorded steps to fit the budget; a collective."""
        followers = [each for each in self._followers() if each.num_steps]
        budget = self.schedule.max_overhead
        if not followers or budget is None:
            return
        spent = self.recording_seconds
        allowed = budget / 2 * max(self._seconds() - spent, 1e-9)
        ratio = spent / allowed * followers[0].num_steps / max(followers[0].num_recorded, 1)
        (ratio,) = reduce_max(trainer, [ratio if spent > allowed + FREE_SECONDS else 1.0])
        for follower in followers:
            follower.stride = min(max(math.ceil(ratio), 1), MAX_INTERVAL)

    def _record_with(self, call: Callable[[Follower], None]) -> None:
        begin = time.perf_counter()
        for follower in self._followers():
            call(follower)
        self._recording_seconds += time.perf_counter() - begin

    def _plan(self, trainer: Trainer) -> None:
        if not self._is_auto:
            return
        self.takes_passes = self._recorder.takes_passes
        sizes = self._recorder.sizes(trainer.world_size)
        is_pooled = self._pools_passes and self._recorder.reason is not None
        # The variance of the estimate of ‖G‖² falls with the square of the number of gradients.
        self.schedule.sizes = sizes._replace(full=2 * sizes.full) if is_pooled else sizes
        if self._has_default_interval:
            length = num_training_steps(trainer)
            every = OPEN_ENDED_INTERVAL
            if math.isfinite(length):
                every = min(max(int(length) // NUM_POINTS, MIN_INTERVAL), MAX_INTERVAL)
            is_rare = self.takes_passes and not is_pooled
            self.schedule.every = self.collector_interval if is_rare else every

    def _fall_back(self, trainer: Trainer, pl_module: LightningModule, reason: str) -> None:
        self._recording_seconds = self.recording_seconds + self.schedule.spent
        self.collector.trouble = self._recorder.last_trouble
        self._recorder = self._make_collected(reason)
        self._plan(trainer)
        self.schedule.reset()
        if not self._is_waiting and self.obstacle(trainer, pl_module) is None:
            rank_zero_info(f"{type(self).__name__}: changing to extra passes, because {reason}.")
            self._has_spoken = True
        self._is_waiting = False
        has_stepped = not is_accumulating(trainer)
        self._measure_if_affordable(trainer, pl_module, num_uncounted=int(has_stepped))
        self._start(trainer, pl_module)

    def _start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Hold the start message back until it can name the source."""
        self._is_waiting = (
            not self._recorder.is_settled and self.obstacle(trainer, pl_module) is None
        )
        if not self._is_waiting:
            super()._start(trainer, pl_module)

    def _num_steps_watched(self, trainer: Trainer) -> int:
        """Count from the start of the run, where the first measurement comes later."""
        if self._recorder.is_auto:
            return trainer.global_step
        return super()._num_steps_watched(trainer)

    def _describe_overhead(self) -> str:
        seconds = self.recording_seconds
        schedule = replace(self.schedule, spent=self.schedule.spent + seconds)
        said = messages.describe_overhead(schedule, self._seconds_before - seconds)
        return said if self._last_keys else ""
