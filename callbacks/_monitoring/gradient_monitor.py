"""The base of monitors that compare several gradients at the same weights."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, ClassVar

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DeepSpeedStrategy

from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run._message import MessageLike, detail
from lightning_sgd._run.finding import (
    Finding,
    diverged,
    sentences,
    with_advice,
    with_caveat,
    with_details,
)
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd._run.reporter import has_override
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks._monitoring.collected import (
    Collected,
    ExtraPasses,
    SingleStep,
)
from lightning_sgd.callbacks._monitoring.divergence import has_diverged
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientCollector
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.messages import Trouble, not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.recorders.recorder import Follower, Recorder


class GradientMonitor(Monitor):
    """Measure a sample of gradients, which monitors with the same settings share.

    A subclass asks ``self.collector`` for the sample in :meth:`measure`, and keeps results in ``self.history``. Extra
    passes run between steps, and their number shrinks to fit the budget. Gradients of training itself are recorded in
    the first step after a measurement is due and in the last step, and describe the weights before that step.
    """

    has_history: ClassVar[bool] = True
    figure_stem: ClassVar[str] = ""
    """Name of the files of the figure."""
    figure_key: ClassVar[str] = ""
    """Name of the figure in a logger."""
    headline: ClassVar[str] = ""
    """Quantity without whose finite values there is nothing to draw."""
    min_gradients: ClassVar[int] = 2
    """Fewest gradients that give an estimate."""
    min_final_gradients: ClassVar[int] = 2
    """Fewest gradients to which the final measurement shrinks."""
    num_sample_copies: ClassVar[int] = 4
    """Peak memory of the analysis, as a multiple of the size of the sample."""
    collector_interval: ClassVar[int] = 500
    """Default interval in optimizer steps while the gradients come from the collector."""

    history: TimeSeries
    _recorder: Recorder
    _can_take_passes = True  # known at the end, for the advice

    def __init__(
        self,
        collector: GradientCollector,
        every_n_steps: int | None,
        every_n_epochs: int | None,
        max_overhead: float | None,
        log_layers: bool = False,
        save_figure: bool = False,
    ) -> None:
        super().__init__(every_n_steps, every_n_epochs, max_overhead, 1, self.collector_interval)
        self.collector = collector
        self.takes_passes = collector.takes_passes
        self._recorder = self._make_collected()
        self.schedule.sizes = self._recorder.sizes(num_ranks=1)
        self.log_layers = log_layers
        self.save_figure = save_figure
        self.reset()

    def _interpret_history(self) -> list[Finding]:
        """Return the findings where there is at least one measurement, first the one on that measurement."""
        raise NotImplementedError  # not abstract: a user's subclass overrides `describe_findings`

    def describe_findings(self) -> str:
        """Return the end message, where there is at least one measurement."""
        return self._describe_for_override(self._interpret_history())

    def describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return the start message, where gradients can be collected."""
        return str(self._describe_sample(trainer, pl_module))

    def _describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        return self._recorder.describe(trainer)

    def obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why a measurement cannot give a result; ``None`` if it can."""
        obstacle = self._unsupported or self._recorder.why_idle(trainer, pl_module)
        reason = self._recorder.reason
        return f"{reason}; {obstacle}" if obstacle and reason else obstacle

    def can_measure(self, trainer: Trainer, pl_module: LightningModule) -> bool:
        """Return whether a measurement could give a result now."""
        is_ready = self._recorder.has_sample(trainer, self._is_final)
        return is_ready and super().can_measure(trainer, pl_module)

    def is_due(self, trainer: Trainer, ahead: int = 0) -> bool:
        """Return whether a measurement is due; on a stream, the first one is as soon as there are enough batches."""
        num_kept = self.collector.kept.num_seen * trainer.world_size
        is_first = self.schedule.begin is None and num_kept >= self.min_gradients and not ahead
        return (is_first and not is_accumulating(trainer)) or super().is_due(trainer, ahead)

    def refuse_shards(self, pl_module: LightningModule) -> None:
        """Raise if parameters are sharded, which the collector does not support."""
        remedy = "Use a strategy that replicates parameters, such as `ddp`."
        refuse_sharded_model(pl_module, type(self).__name__, remedy)

    def num_affordable(self, trainer: Trainer, pass_seconds: float) -> int:
        """Return how many gradients to collect, given the time of one forward and backward pass."""
        if self.schedule.begin is not None:
            return self.size
        num_passes = math.ceil(self.schedule.sizes.full / trainer.world_size)
        num_bytes = self._recorder.peak_bytes(trainer, trainer.lightning_module)
        step_seconds = pass_seconds * trainer.accumulate_grad_batches
        return self.expect_cost(trainer, num_passes * pass_seconds, num_bytes, step_seconds)

    def more_gradients(self) -> str:
        """Return what to change for a larger sample than the last one."""
        return self._recorder.remedy(self._can_take_passes)

    @property
    def times(self) -> list[int]:
        """Optimizer steps of the measurements."""
        return self.history.times

    @property
    def values(self) -> dict[str, list[float]]:
        """By quantity, one number for each of ``times``."""
        return self.history.values

    def reset(self) -> None:
        """Clear the history."""
        self.history = TimeSeries()

    def identity(self) -> dict[str, Any]:
        """Return the settings of the sample and the interval."""
        loss_fn = getattr(self.collector.loss_fn, "__name__", None)
        return {**self.collector.settings, "loss_fn": loss_fn, **super().identity()}

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return how many gradients are collected, and why the first ones gave no result."""
        describe = self.describe_sample if self._has_custom_start() else self._describe_sample
        sample = describe(trainer, pl_module)
        trouble = self._recorder.last_trouble
        lost = ", of which nothing could be measured at step {}, because {}"
        return sample + detail(lost.format(*trouble)) if trouble else sample

    def _has_custom_start(self) -> bool:
        return has_override(self, "describe_start", "describe_sample")

    def _make_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return what was found, and what was not."""
        # Advice from earlier measurements still holds after a float16 overflow, but not after divergence.
        if divergence := self._find_divergence(trainer, is_local=self._is_interrupted):
            return [divergence]
        trouble = self._recorder.last_trouble
        lost = "" if trouble is None else _describe_trouble(trouble)
        if not self.history.times:
            finding = not_measured(sentences("no gradient noise was measured.", lost))
            # After a measurement without a result, more would not help.
            if lost or self.schedule.begin is not None:
                return [finding]
            return [self._advise_more_measurements(finding, trainer)]

        if has_override(self, "describe_findings"):
            finding, *others = self._call_override(self.describe_findings)
        else:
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

    def _find_divergence(self, trainer: Trainer, *, is_local: bool) -> Finding | None:
        """Return that the weights are not finite, if a measurement has failed; see :func:`has_diverged`."""
        trouble = self._recorder.last_trouble
        if trouble is None or not has_diverged(trainer.lightning_module, is_local=is_local):
            return None
        return diverged("training diverged.", details=_describe_trouble(trouble), step=trouble.step)

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if self._has_warned_of("diverged"):  # which saves reading the weights
            return []
        divergence = self._find_divergence(trainer, is_local=True)
        return [divergence] if divergence else []

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if self.obstacle(trainer, pl_module) and not self._last_values:
            return []
        return self._make_findings(trainer, pl_module)

    def _advise_more_measurements(self, finding: Finding, trainer: Trainer) -> Finding:
        num = len(self.history.times)
        if num < ENOUGH_MEASUREMENTS and self._recorder.keeps_batches(trainer):
            # A shorter interval would not help.
            needs = f"{self.min_gradients} or more batches of a stream"
            return with_advice(finding, f"A measurement takes {needs}; train for longer.")
        return self._with_too_few(finding, trainer, num)

    def publish(self, trainer: Trainer) -> str:
        """Publish the figure, if there is something to draw."""
        series = self.history.values.get(self.headline, ()) if self.save_figure else ()
        if not any(map(math.isfinite, series)):
            return ""
        return self._publish_figure(trainer, self.plot, self.figure_stem, self.figure_key)

    def take_first_calls(self) -> float:
        """Return what the collector took once; nothing to a second monitor that shares its sample."""
        seconds, self.collector.first_calls = self.collector.first_calls, 0.0
        return seconds

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject sharded parameters, stay idle under DeepSpeed, and share the gradients with other monitors."""
        super().on_fit_start(trainer, pl_module)
        if is_instance(trainer.strategy, DeepSpeedStrategy):
            self._unsupported = "DeepSpeed scales and keeps the gradients itself; use `ddp`"
            return
        self.refuse_shards(pl_module)
        if self._recorder.collector is not None:  # that of a shallow copy asks the original monitor
            self._recorder = self._make_collected(self._recorder.reason)
        self._recorder.prepare(trainer)
        self.schedule.sizes = self._recorder.sizes(trainer.world_size)
        self.collector = self.collector.shared(trainer)
        self.collector.reset()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Estimate the memory for the start message, which may come before any measurement."""
        if self.obstacle(trainer, pl_module) is None:
            self._num_bytes = self._recorder.peak_bytes(trainer, pl_module)
        super().on_train_start(trainer, pl_module)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Prepare for the forward pass."""

        def begin(follower: Follower) -> None:
            follower.begin_batch(trainer, batch, batch_idx)

        if self._recorder.waits_for_hooks:  # these may copy the module or freeze layers
            self._before_step(trainer, self._record_with, begin)
        else:
            self._record_with(begin)

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, *args: Any) -> None:
        """Prepare for the backward pass."""
        self._record_with(lambda follower: follower.before_backward(trainer, *args))

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Record the backward pass."""
        self._record_with(lambda follower: follower.after_backward(trainer))

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Measure if it is due or gradients were recorded, after the last batch of an optimizer step."""
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        if (step := self._recorder.finish_step(trainer)) is not None:
            # Lightning has not counted this step yet, which is right: the gradients are from before it.
            super()._measure_if_affordable(trainer, pl_module, count=step.tick, spent=step.seconds)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Remove all hooks."""
        self._record_with(lambda follower: follower.remove_hooks())

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Free the gradients."""
        self.collector.reset()

    def _after_stop(self, trainer: Trainer, hook: str) -> None:
        """Stop the monitors that share the collector too, because its state may now differ between ranks."""
        shared = self._recorder.collector
        if trainer.world_size > 1 and not self._has_cleaned_up and shared is not None:
            for each in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
                if isinstance(each, GradientMonitor) and each._recorder.collector is shared:
                    each._guard.stop(str(self._guard.cause))
        super()._after_stop(trainer, hook)

    def _make_collected(self, reason: str | None = None) -> Collected:
        """Create the source that the collector's settings ask for; ``reason`` is why ``auto`` has chosen it."""
        if self.collector.takes_passes:
            return ExtraPasses(self, self._is_due_within, reason)
        return SingleStep(self, self._count_if_due)

    def _is_due_within(self, trainer: Trainer, num_steps: int) -> bool:
        is_ending = trainer.global_step + num_steps >= self._run_length
        return is_ending or self.is_due(trainer, num_steps)

    def _count_if_due(self, trainer: Trainer) -> int | None:
        count = self._count(trainer)
        is_last = trainer.global_step + 1 >= self._run_length
        is_due = is_last or self.schedule.is_due(count) or self.is_due(trainer)
        return count if is_due and self.can_measure(trainer, trainer.lightning_module) else None

    def _record_with(self, call: Callable[[Follower], None]) -> None:
        call(self._recorder)

    def _measure_if_affordable(  # type: ignore[override]  # passes them on
        self, trainer: Trainer, pl_module: LightningModule, **settings: Any
    ) -> None:
        if not self._recorder.starts_measurements:
            super()._measure_if_affordable(trainer, pl_module, **settings)


def _describe_trouble(trouble: Trouble) -> str:
    return f"At step {trouble.step} nothing could be measured, because {trouble.reason}."
