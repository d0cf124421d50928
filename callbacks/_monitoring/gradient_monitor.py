"""The base of monitors that compare several gradients."""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Literal, TypeAlias

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DeepSpeedStrategy
from lightning.pytorch.utilities import rank_zero_info
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import expect_one_of, warn_no_effect
from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.finding import (
    Finding,
    diverged,
    sentences,
    with_advice,
    with_caveat,
    with_details,
)
from lightning_sgd._run.instances import numbered_key
from lightning_sgd._run.length import num_training_steps
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.shards import refuse_flattened_model, refuse_sharded_model
from lightning_sgd.callbacks._monitoring.collected import Collected, ExtraPasses, SingleStep
from lightning_sgd.callbacks._monitoring.divergence import has_diverged
from lightning_sgd.callbacks._monitoring.gradient_collector import (
    GradientCollector,
    GradientSource,
    holds_whole_model,
)
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.messages import Trouble, not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.recorders.recorder import Follower, Recorder
from lightning_sgd.callbacks._monitoring.schedule import Schedule
from lightning_sgd.callbacks._monitoring.too_few import with_too_few

Source: TypeAlias = Literal["auto", "extra", "microbatches", "ranks"]

NUM_POINTS = 60
"""The default interval of ``auto`` gives so many points per run, within the next two limits."""
MIN_INTERVAL = 4
MAX_INTERVAL = 100
OPEN_ENDED_INTERVAL = 20
"""Its default interval in a run of unknown length."""
FREE_SECONDS = 1.0
"""Every step is recorded until that has taken so much more than its half of the budget."""


class GradientMonitor(Monitor):
    """Measure a sample of gradients, which a ``Recorder`` supplies, and keep the results in ``self.history``.

    With ``source="auto"``, the recorder follows all training steps. If it rejects the run, extra passes take over;
    they also continue a checkpoint that was made with them. Every other source gets its sample from the collector,
    which monitors with the same settings share. Extra passes run between steps, and their number shrinks to fit the
    budget. Micro-batches and ranks are recorded in the first step after a measurement is due and in the last step,
    and describe the weights before that step.
    """

    min_gradients: ClassVar[int] = 2
    """Fewest gradients that give an estimate."""
    min_final_gradients: ClassVar[int] = 2
    """Fewest gradients to which the final measurement shrinks."""
    num_sample_copies: ClassVar[int] = 4
    """Peak memory of the analysis, as a multiple of the size of the sample."""

    _default_every_n_steps: ClassVar[int] = 500  # while the gradients come from the collector
    _has_history = True
    _figure_stem: ClassVar[str] = ""
    """Name of the files of the figure."""
    _figure_key: ClassVar[str] = ""
    """Name of the figure in a logger."""
    _headline: ClassVar[str] = ""
    """Quantity without whose finite values there is nothing to draw."""
    _pools_passes: ClassVar[bool] = False
    """Whether extra passes that take over keep the short interval."""

    history: TimeSeries
    _recorder: Recorder
    _is_auto = False
    _can_take_passes = True  # known at the end, for the advice
    _recording_seconds = 0.0

    def __init__(
        self,
        collector: GradientCollector,
        every_n_steps: int | None,
        every_n_epochs: int | None,
        max_overhead: float | None,
        log_layers: bool = False,
        save_figure: bool = False,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        self.collector = collector
        self._takes_passes = collector.takes_passes
        self._schedule.budget.sizes = self._make_collected().sizes(num_ranks=1)
        self.log_layers = log_layers
        self.save_figure = save_figure
        self.reset()

    @property
    def times(self) -> list[int]:
        """Optimizer steps of the measurements."""
        return self.history.times

    @property
    def values(self) -> dict[str, list[float]]:
        """By quantity, one number for each of ``times``."""
        return self.history.values

    @property
    def recorder(self) -> Recorder | None:
        """What follows the training steps; ``None`` while gradients come from the collector."""
        return self._recorder if self._recorder.collector is None else None

    def reset(self) -> None:
        """Clear the history, and begin with the first source again."""
        self.history = TimeSeries()
        self._recorder = self._make_recorder() if self._is_auto else self._make_collected()
        self._recording_seconds = 0.0

    def steps_between_measurements(self, trainer: Trainer) -> float:
        """Return the interval in optimizer steps, also to an earlier callback's startup checks."""
        if self._schedule.last_count is None:
            self._plan(trainer)
        return super().steps_between_measurements(trainer)

    # For the collector and its sources.

    @property
    def schedule(self) -> Schedule:
        """It sizes the sample."""
        return self._schedule

    def num_affordable(self, trainer: Trainer, pass_seconds: float) -> int:
        """Return how many gradients to collect, given the time of one forward and backward pass."""
        budget = self._schedule.budget
        if budget.begin is None:
            num_passes = math.ceil(budget.sizes.full / trainer.world_size)
            num_bytes = self._recorder.peak_bytes(trainer, trainer.lightning_module)
            step_seconds = pass_seconds * trainer.accumulate_grad_batches
            self._expect_cost(trainer, num_passes * pass_seconds, num_bytes, step_seconds)
        return self._schedule.size

    # Hooks of Lightning.

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject sharded parameters, stay idle under DeepSpeed, and share the gradients with other monitors."""
        # Observe the steps as for extra passes, in case these take over.
        self._takes_passes = self.collector.takes_passes
        super().on_fit_start(trainer, pl_module)
        if is_instance(trainer.strategy, DeepSpeedStrategy):
            self._unsupported = "DeepSpeed scales and keeps the gradients itself; use `ddp`"
        else:
            self._prepare_source(trainer, pl_module)
        # EarlyStopping fails without its value, and the steps give none before the first interval.
        key = self._watched_key(trainer)
        if key and self._is_auto and not self._restored and holds_whole_model(trainer):
            self._recorder = self._make_collected(f"a callback needs `{key}` from the start")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Set the default interval, and estimate the memory for the start message."""
        if self._unsupported:  # only now: DeepSpeed restores a checkpoint after `on_fit_start`
            self._recorder = self._make_collected()
        self._plan(trainer)
        if self._schedule.last_count is None and self._recorder.needs_steps:
            self._schedule.skip(self._schedule.count(trainer))
        if self._obstacle(trainer, pl_module) is None:
            self._num_bytes = self._recorder.peak_bytes(trainer, pl_module)
        super().on_train_start(trainer, pl_module)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Prepare for the forward pass."""

        def begin(follower: Follower) -> None:
            follower.begin_batch(trainer, batch, batch_idx)

        if self._recorder.waits_for_hooks:  # these may copy the module or freeze layers
            self._guard.call_before_step(trainer, self._record_with, begin)
        else:
            self._record_with(begin)

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, *args: Any) -> None:
        """Prepare for the backward pass."""
        self._record_with(lambda follower: follower.before_backward(trainer, *args))

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Record the backward pass."""
        self._record_with(lambda follower: follower.after_backward(trainer))

    def on_before_optimizer_step(
        self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer
    ) -> None:
        """Record the gradient before it is clipped."""
        self._record_with(lambda follower: follower.before_step(trainer, optimizer))

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Finish the record, name the source once it is known, and measure if it is due or a step was recorded."""
        self._record_with(lambda follower: follower.end_batch(trainer))
        if self._recorder.obstacle:
            self._fall_back(trainer, pl_module, self._recorder.obstacle)
        elif self._is_waiting:
            self._begin_measuring(trainer, pl_module)
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        if (step := self._recorder.finish_step(trainer)) is not None:
            # Lightning has not counted this step yet, which is right: the gradients are from before it.
            super()._measure_if_affordable(trainer, pl_module, count=step.tick, spent=step.seconds)
        trouble = self._recorder.last_trouble
        if self._recorder.reason and trouble and trouble.is_permanent and not self._warning:
            # To warn: a stream's obstacle shows only in its first passes.
            self._begin_measuring(trainer, pl_module)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure what is left, and print the end message."""
        self._record_with(lambda follower: follower.remove_hooks())
        if self._is_waiting and not self._recorder.is_settled:
            super()._begin_measuring(trainer, pl_module)
        super().on_train_end(trainer, pl_module)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Remove all hooks."""
        self._record_with(lambda follower: follower.remove_hooks())

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Free the gradients."""
        self.collector.reset()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the schedule and the recorder."""
        own = self._recorder.state_dict()
        if self.recorder is not None:
            own = {"recorder": own | {"seconds": self._hook_seconds}}
        return super().state_dict() | own

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._recorder = self._make_collected()
        if self._is_auto and "recorder" in state_dict:
            state_dict = state_dict["recorder"]
            self._recorder = self._make_recorder()
            self._recording_seconds = state_dict["seconds"]
        self._recorder.load_state_dict(dict(state_dict))

    def _identity(self) -> dict[str, Any]:
        """Return the settings of the sample and the interval."""
        loss_fn = getattr(self.collector.loss_fn, "__name__", None)
        return {**self.collector.settings, "loss_fn": loss_fn, **super()._identity()}

    def _after_stop(self, trainer: Trainer, hook: str) -> None:
        """Stop the monitors that share the collector too, because its state may now differ between ranks."""
        shared = self._recorder.collector
        if trainer.world_size > 1 and not self._guard.has_cleaned_up and shared is not None:
            for each in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
                if isinstance(each, GradientMonitor) and each._recorder.collector is shared:
                    each._guard.stop(str(self._guard.cause))
        super()._after_stop(trainer, hook)

    # The source of the gradients.

    def _choose_source(self, source: Source, *, wants_passes: bool) -> GradientSource:
        """Return the collector's source, given whether an argument of extra passes is set; call it first."""
        expect_one_of(source, Source, "source", "The default is 'auto'.")
        self._is_auto = source == "auto" and not wants_passes
        return "extra" if source == "auto" else source

    def _make_recorder(self) -> Recorder:
        """Create an empty recorder of all steps."""
        raise NotImplementedError  # not abstract: a monitor may lack the source `auto`

    def _make_collected(self, reason: str | None = None) -> Collected:
        """Create the source that the collector's settings ask for; ``reason`` is why ``auto`` has chosen it."""
        if self.collector.takes_passes:
            return ExtraPasses(self, self._is_due_within, reason)
        return SingleStep(self, self._count_if_due)

    def _prepare_source(self, trainer: Trainer, pl_module: LightningModule) -> None:
        name = type(self).__name__
        if not self._recorder.is_auto:  # the recorders of steps support FSDP2
            remedy = "Use a strategy that replicates parameters, such as `ddp`."
            refuse_sharded_model(pl_module, name, remedy)
        refuse_flattened_model(pl_module, name)
        if self._recorder.collector is not None:  # that of a shallow copy asks the original monitor
            self._recorder = self._make_collected(self._recorder.reason)
        self._recorder.prepare(trainer)
        self._schedule.budget.sizes = self._recorder.sizes(trainer.world_size)
        self.collector = self.collector.shared(trainer)
        self.collector.reset()

    def _watched_key(self, trainer: Trainer) -> str | None:
        """Return a key of this monitor that another callback depends on."""
        watched = (getattr(each, "monitor", None) for each in trainer.callbacks)  # type: ignore[attr-defined]  # set by a connector
        suffix = self._reporter.instance(trainer).suffix
        keys = [*self.metric_keys, *(numbered_key(key, suffix) for key in self.metric_keys)]
        return next((key for key in watched if key in keys), None)

    def _fall_back(self, trainer: Trainer, pl_module: LightningModule, reason: str) -> None:
        budget = self._schedule.budget
        self._recording_seconds = self._hook_seconds + budget.spent
        self.collector.trouble = self._recorder.last_trouble
        self._recorder = self._make_collected(reason)
        self._plan(trainer)
        budget.reset()
        if not self._is_waiting and self._obstacle(trainer, pl_module) is None:
            rank_zero_info(f"{type(self).__name__}: changing to extra passes, because {reason}.")
            self._has_spoken = True
        self._is_waiting = False
        has_stepped = not is_accumulating(trainer)
        self._measure_if_affordable(trainer, pl_module, num_uncounted=int(has_stepped))
        self._begin_measuring(trainer, pl_module)

    def _followers(self) -> list[Follower]:
        return [self._recorder]

    def _record_with(self, call: Callable[[Follower], None]) -> None:
        begin = time.perf_counter()
        for follower in self._followers():
            call(follower)
        self._recording_seconds += time.perf_counter() - begin

    # When to measure, and at what cost.

    def _plan(self, trainer: Trainer) -> None:
        """Fit the schedule to the present source, and to the length of the run."""
        self._schedule.watches_all_steps = self._recorder.is_auto
        if not self._is_auto:
            return
        budget = self._schedule.budget
        self._takes_passes = self._recorder.takes_passes
        sizes = self._recorder.sizes(trainer.world_size)
        is_pooled = self._pools_passes and self._recorder.reason is not None
        # The variance of the estimate of ‖G‖² falls with the square of the number of gradients.
        budget.sizes = sizes._replace(full=2 * sizes.full) if is_pooled else sizes
        if self._schedule.has_default_interval:
            length = num_training_steps(trainer)
            every = OPEN_ENDED_INTERVAL
            if math.isfinite(length):
                every = min(max(int(length) // NUM_POINTS, MIN_INTERVAL), MAX_INTERVAL)
            is_rare = self._takes_passes and not is_pooled
            budget.every = self._default_every_n_steps if is_rare else every

    def _pace(self, trainer: Trainer) -> None:
        """Space the next recorded steps to fit the budget; a collective."""
        followers = [each for each in self._followers() if each.num_steps]
        max_overhead = self._schedule.budget.max_overhead
        if not followers or max_overhead is None:
            return
        spent = self._hook_seconds
        allowed = max_overhead / 2 * max(self._schedule.seconds - spent, 1e-9)
        ratio = spent / allowed * followers[0].num_steps / max(followers[0].num_recorded, 1)
        (ratio,) = reduce_max(trainer, [ratio if spent > allowed + FREE_SECONDS else 1.0])
        for follower in followers:
            follower.stride = min(max(math.ceil(ratio), 1), MAX_INTERVAL)

    @property
    def _hook_seconds(self) -> float:
        return self._recording_seconds + self._recorder.hook_seconds

    def _take_first_calls(self) -> float:
        """Return what the collector took once; nothing to a second monitor that shares its sample."""
        seconds, self.collector.first_calls = self.collector.first_calls, 0.0
        return seconds

    def _obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        obstacle = self._unsupported or self._recorder.why_idle(trainer, pl_module)
        reason = self._recorder.reason
        return f"{reason}; {obstacle}" if obstacle and reason else obstacle

    def _can_measure(self, trainer: Trainer, pl_module: LightningModule) -> bool:
        is_ready = self._recorder.has_sample(trainer, self._schedule.is_final)
        return is_ready and super()._can_measure(trainer, pl_module)

    def _is_due(self, trainer: Trainer, ahead: int = 0) -> bool:
        """Return whether a measurement is due; on a stream, the first one is as soon as there are enough batches."""
        num_kept = self.collector.kept.num_seen * trainer.world_size
        has_measured = self._schedule.budget.begin is not None
        is_first = not has_measured and num_kept >= self.min_gradients and not ahead
        return (is_first and not is_accumulating(trainer)) or super()._is_due(trainer, ahead)

    def _is_due_within(self, trainer: Trainer, num_steps: int) -> bool:
        return self._schedule.ends_within(trainer, num_steps) or self._is_due(trainer, num_steps)

    def _count_if_due(self, trainer: Trainer) -> int | None:
        schedule = self._schedule
        count = schedule.count(trainer)
        is_last = schedule.ends_within(trainer, 1)
        is_due = is_last or schedule.budget.is_due(count) or self._is_due(trainer)
        return count if is_due and self._can_measure(trainer, trainer.lightning_module) else None

    def _begin_measuring(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Hold the start message back until it can name the source."""
        self._is_waiting = (
            not self._recorder.is_settled and self._obstacle(trainer, pl_module) is None
        )
        if not self._is_waiting:
            super()._begin_measuring(trainer, pl_module)

    def _measure_if_affordable(  # type: ignore[override]  # passes them on
        self, trainer: Trainer, pl_module: LightningModule, **settings: Any
    ) -> None:
        if not self._recorder.starts_measurements:
            super()._measure_if_affordable(trainer, pl_module, **settings)

    def _log_measurement(
        self, trainer: Trainer, values: Mapping[str, float], num_uncounted: int
    ) -> None:
        self._recorder.note_measurement(trainer.global_step, bool(values))
        self._pace(trainer)
        super()._log_measurement(trainer, values, num_uncounted)

    # Messages and findings.

    @abstractmethod
    def _describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what is measured from which gradients."""

    @abstractmethod
    def _interpret_history(self) -> list[Finding]:
        """Return the findings where there is at least one measurement, first the one on that measurement."""

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return how many gradients are collected, and why the first ones gave no result."""
        sample = self._describe_sample(trainer, pl_module)
        trouble = self._recorder.last_trouble
        lost = ", of which nothing could be measured at step {}, because {}"
        return sample + detail(lost.format(*trouble)) if trouble else sample

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return what was found, and what was not."""
        # Advice from earlier measurements still holds after a float16 overflow, but not after divergence.
        if divergence := self._find_divergence(trainer, is_local=self._schedule.is_interrupted):
            return [divergence]
        trouble = self._recorder.last_trouble
        lost = "" if trouble is None else _describe_trouble(trouble)
        if not self.history.times:
            finding = not_measured(sentences("no gradient noise was measured.", lost))
            # After a measurement without a result, more would not help.
            if lost or self._schedule.budget.begin is not None:
                return [finding]
            return [self._advise_more_measurements(finding, trainer)]

        finding, *others = self._interpret_history()
        if trouble is not None:
            finding = with_caveat(finding, f"Step {trouble.step} gave no result.")
            return [with_details(finding, lost), *others]
        if self._recorder.starts_measurements and self.times[-1] + 1 < trainer.global_step:
            stale = (
                "The last step was not recorded; `source='extra'` always measures the final model."
            )
            finding = with_caveat(finding, f"Last measured at step {self.times[-1]}.")
            finding = with_details(finding, stale)
        return [self._advise_more_measurements(finding, trainer), *others]

    def _final_results(
        self, trainer: Trainer, pl_module: LightningModule
    ) -> tuple[list[Finding], str]:
        """Also warn if a default monitor has no result and has not said so."""
        self._can_take_passes = self.collector.obstacle(trainer, pl_module) is None
        is_silent = self._recorder.is_auto and not self._has_result() and not self._warning
        is_trial = trainer.fast_dev_run or not trainer.global_step  # type: ignore[attr-defined]  # set by a connector
        if is_silent and not is_trial and trainer.is_global_zero:
            trouble = self._recorder.last_trouble
            short = f"the run ended at step {trainer.global_step}; train for longer"
            reason = self._obstacle(trainer, pl_module) or (trouble.reason if trouble else short)
            warn_no_effect(f"{type(self).__name__} is idle: it has no result, because {reason}.")
        return super()._final_results(trainer, pl_module)

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        self._can_take_passes = self.collector.obstacle(trainer, pl_module) is None
        if self._obstacle(trainer, pl_module) and not self._last_values:
            return []
        return self.compute_findings(trainer, pl_module)

    def _has_result(self) -> bool:
        return bool(self.times)

    def _find_divergence(self, trainer: Trainer, *, is_local: bool) -> Finding | None:
        """Return that the weights are not finite, if a measurement has failed; see :func:`has_diverged`."""
        trouble = self._recorder.last_trouble
        if trouble is None or not has_diverged(trainer.lightning_module, is_local=is_local):
            return None
        return diverged("training diverged.", details=_describe_trouble(trouble), step=trouble.step)

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if self._reporter.has_warned_of("diverged"):  # which saves reading the weights
            return []
        divergence = self._find_divergence(trainer, is_local=True)
        return [divergence] if divergence else []

    def _more_gradients(self) -> str:
        """Return what to change for a larger sample than the last one."""
        return self._recorder.remedy(self._can_take_passes)

    def _advise_more_measurements(self, finding: Finding, trainer: Trainer) -> Finding:
        num = len(self.history.times)
        if num < ENOUGH_MEASUREMENTS and self._recorder.keeps_batches(trainer):
            # A shorter interval would not help.
            needs = f"{self.min_gradients} or more batches of a stream"
            return with_advice(finding, f"A measurement takes {needs}; train for longer.")
        return with_too_few(finding, trainer, self._schedule, num)

    def _publish(self, trainer: Trainer) -> str:
        """Publish the figure, if there is something to draw."""
        series = self.history.values.get(self._headline, ()) if self.save_figure else ()
        if not any(map(math.isfinite, series)):
            return ""
        return self._publish_figure(trainer, self.plot, self._figure_stem, self._figure_key)


def _describe_trouble(trouble: Trouble) -> str:
    return f"At step {trouble.step} nothing could be measured, because {trouble.reason}."
