"""The base of monitors that compare several gradients at the same weights."""

from __future__ import annotations

import math
from typing import Any, ClassVar

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DeepSpeedStrategy

from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run._message import detail
from lightning_sgd._run.finding import (
    Finding,
    diverged,
    sentences,
    with_advice,
    with_caveat,
    with_details,
)
from lightning_sgd._run.preflight import ENOUGH_LOOKS
from lightning_sgd._run.reporter import has_override
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks._monitoring.divergence import has_diverged
from lightning_sgd.callbacks._monitoring.extra_batches import can_draw
from lightning_sgd.callbacks._monitoring.gradient_collector import NUM_TIMED, GradientCollector
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.look_schedule import Sizes
from lightning_sgd.callbacks._monitoring.messages import Trouble, not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor


class GradientMonitor(Monitor):
    """Measure a sample of gradients, which monitors with the same settings share.

    A subclass asks ``self.collector`` for the sample in :meth:`look`, and keeps results in ``self.history``. Extra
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
    _awaited: tuple[int, int] | None = None
    """Count and optimizer step at which the step began that is being recorded."""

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
        self.collector, self.takes_passes = collector, collector.takes_passes
        if collector.takes_passes:
            self.schedule.sizes = self._sizes(num_ranks=1)
        self.log_layers, self.save_figure = log_layers, save_figure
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

    def _describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> str:
        return self.collector.describe(trainer, pl_module, self.schedule.sizes.full)

    def obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why a measurement cannot give a result; ``None`` if it can."""
        if self._unsupported:
            return self._unsupported
        if self.collector.kept.limit * trainer.world_size < self.min_gradients:
            remedy = f"`source='microbatches'` with `accumulate_grad_batches={self.min_gradients}`"
            return f"the batches of the stream are too large to keep; use {remedy}"
        return self.collector.obstacle(trainer, pl_module)

    def can_measure(self, trainer: Trainer, pl_module: LightningModule) -> bool:
        """Return whether a measurement could give a result now."""
        num_kept = self.collector.kept.num_seen * trainer.world_size
        is_ready = not self._keeps_batches(trainer) or num_kept >= self.min_gradients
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
        num_bytes = self._peak_bytes(trainer, trainer.lightning_module)
        step_seconds = pass_seconds * trainer.accumulate_grad_batches
        return self.expect_cost(trainer, num_passes * pass_seconds, num_bytes, step_seconds)

    def more_gradients(self) -> str:
        """Return what to change for a larger sample than the last one."""
        if not self.collector.takes_passes:
            return "use `source='extra'`"
        if self.size < self.schedule.sizes.full:
            return "raise `max_overhead`"
        is_short = 0 < self.collector.kept.num_seen < self.collector.kept.num_wanted
        return "raise `every_n_steps`, or train for longer" if is_short else "raise `num_batches`"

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

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return how many gradients are collected, and why the first ones gave no result."""
        describe = self.describe_sample if self._has_custom_start() else self._describe_sample
        sample = describe(trainer, pl_module)
        trouble = self.collector.trouble
        lost = ", of which nothing could be measured at step {}, because {}"
        return sample + detail(lost.format(*trouble)) if trouble else sample

    def _has_custom_start(self) -> bool:
        return has_override(self, "describe_start", "describe_sample")

    def _make_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return what was found, and what was not."""
        # Advice from earlier measurements still holds after a float16 overflow, but not after divergence.
        if divergence := self._find_divergence(trainer, is_local=self._is_interrupted):
            return [divergence]
        trouble = self.collector.trouble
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
        if self.collector.steps and self.times[-1] + 1 < trainer.global_step:
            stale = (
                "The last step was not recorded; `source='extra'` always measures the final model."
            )
            finding = with_caveat(finding, f"Last measured at step {self.times[-1]}.")
            finding = with_details(finding, stale)
        return [self._advise_more_measurements(finding, trainer), *others]

    def _find_divergence(self, trainer: Trainer, *, is_local: bool) -> Finding | None:
        """Return that the weights are not finite, if a measurement has failed; see :func:`has_diverged`."""
        trouble = self.collector.trouble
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
        if num < ENOUGH_LOOKS and self._keeps_batches(trainer):  # a shorter interval would not help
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
        if self.collector.steps is not None:
            self.collector.steps.refuse_single_gradients(trainer)
        else:
            self.schedule.sizes = self._sizes(trainer.world_size)
        self.collector = self.collector.shared(trainer)
        self.collector.reset()
        self._awaited = None

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Estimate the memory for the start message, which may come before any measurement."""
        if self.obstacle(trainer, pl_module) is None:
            self._num_bytes = self._peak_bytes(trainer, pl_module)
        super().on_train_start(trainer, pl_module)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """If a measurement is due, record the gradients of the step that begins."""
        if self._keeps_batches(trainer):
            self._before_step(trainer, self._keep, trainer, batch)
        if self.collector.steps is None:
            return
        count = self._count(trainer)
        is_last = trainer.global_step + 1 >= self._run_length
        is_due = is_last or self.schedule.is_due(count) or self.is_due(trainer)
        is_wanted = is_due and self._awaited is None and self.can_measure(trainer, pl_module)
        if is_wanted and self.collector.begin_step(trainer, pl_module, batch_idx):
            self._awaited = count, trainer.global_step
        if self._awaited is not None:
            self.collector.steps.begin_batch(trainer, batch, batch_idx)

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, *args: Any) -> None:
        """Start recording the gradients of this backward pass."""
        if self.collector.steps is not None:
            self.collector.steps.set_recording(True)

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop recording."""
        if self.collector.steps is not None:
            self.collector.steps.set_recording(False)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Measure if it is due or gradients were recorded, after the last batch of an optimizer step."""
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        if self._awaited is None or self._awaited[1] == trainer.global_step:
            return
        (count, _), self._awaited = self._awaited, None
        seconds = self.collector.finish_step(trainer)
        if self.collector.sample(trainer, pl_module) is not None:
            # Lightning has not counted this step yet, which is right: the gradients are from before it.
            super()._look_if_affordable(trainer, pl_module, count=count, spent=seconds)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Remove hooks from the parameters."""
        if self.collector.steps is not None:
            self.collector.steps.abandon()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Free the gradients."""
        self.collector.reset()

    def _after_stop(self, trainer: Trainer, hook: str) -> None:
        """Stop the monitors that share the collector too, because its state may now differ between ranks."""
        if trainer.world_size > 1 and not self._has_cleaned_up and self._uses_collector:
            for each in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
                is_user = isinstance(each, GradientMonitor) and each._uses_collector
                if is_user and each.collector is self.collector:
                    each._guard.stop(str(self._guard.cause))
        super()._after_stop(trainer, hook)

    @property
    def _uses_collector(self) -> bool:
        return True

    def _keeps_batches(self, trainer: Trainer) -> bool:
        return self.takes_passes and not can_draw(trainer.train_dataloader)

    def _keep(self, trainer: Trainer, batch: Any) -> None:
        kept, num = self.collector.kept, math.ceil(self.schedule.sizes.full / trainer.world_size)
        if kept.num_seen or self.obstacle(trainer, trainer.lightning_module) is None:
            ahead = math.ceil(num / trainer.accumulate_grad_batches)
            is_ending = trainer.global_step + ahead >= self._run_length
            kept.add(trainer, batch, num, is_ending or self.is_due(trainer, ahead))

    def _peak_bytes(self, trainer: Trainer, pl_module: LightningModule) -> int:
        return self.collector.peak_bytes(trainer, pl_module, self.num_sample_copies)

    def _sizes(self, num_ranks: int) -> Sizes:
        """Return sample sizes that keep all ranks busy."""
        full = self.collector.num_gradients
        smallest, final = (
            min(num_ranks * max(math.ceil(num / num_ranks), NUM_TIMED), full)
            for num in (self.min_gradients, self.min_final_gradients)
        )
        return Sizes(full, smallest, final, math.lcm(num_ranks, self.min_gradients))

    def _look_if_affordable(  # type: ignore[override]  # passes them on
        self, trainer: Trainer, pl_module: LightningModule, **settings: Any
    ) -> None:
        if self.collector.steps is None:
            super()._look_if_affordable(trainer, pl_module, **settings)


def _describe_trouble(trouble: Trouble) -> str:
    return f"At step {trouble.step} nothing could be measured, because {trouble.reason}."
