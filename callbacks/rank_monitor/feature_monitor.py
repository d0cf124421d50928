"""The part of RankMonitor that concerns features: which steps it observes, and what it logs and finds."""

from __future__ import annotations

from math import isfinite
from statistics import fmean
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._run.length import steps_per_batch
from lightning_sgd.callbacks._monitoring.budget import PLANNED
from lightning_sgd.callbacks._monitoring.layer_names import name_first
from lightning_sgd.callbacks._monitoring.schedule import Schedule
from lightning_sgd.callbacks.rank_monitor.feature_findings import EXTREMES
from lightning_sgd.callbacks.rank_monitor.features import FeatureTracker
from lightning_sgd.callbacks.rank_monitor.verdict import MIN_DURATION, Mode


class FeatureMonitor:
    """Observe the first training step, those before each measurement, and the first step of a validation."""

    def __init__(self, tracker: FeatureTracker | None = None) -> None:
        self.tracker = tracker or FeatureTracker()
        self._first_step: int | None = None  # until its features are logged
        self._steps_per_batch = 1
        self._has_named_unseen = False
        self._needs_samples = False  # in the validation in progress
        self._is_confirmed = False

    @property
    def seconds(self) -> float:
        """The time that observing has taken."""
        return sum(self.tracker.observer.seconds.values())

    def start(self, trainer: Trainer) -> None:
        """Prepare for the first training step."""
        self._steps_per_batch = steps_per_batch(trainer)
        self._has_named_unseen = False
        self._is_confirmed = False
        self._first_step = None if self.tracker.times else trainer.global_step

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int, schedule: Schedule) -> None:
        """Observe a batch if it belongs to the first step, a measurement is near, or a collapse is suspected."""
        if self._observes_batch(trainer, batch_idx, schedule):
            self.tracker.begin_batch(trainer, batch)
            return
        self.tracker.skip_batch()
        if self._needs_verdict(trainer.global_step, schedule):
            self.tracker.begin_confirming_batch(trainer, batch)

    def end_batch(self, trainer: Trainer) -> None:
        """Summarize a training batch, and name once the layers that showed no input."""
        unseen = self.tracker.end_batch(trainer.global_step)
        if unseen is None or self._has_named_unseen:
            return
        self._has_named_unseen = True
        if unseen:
            names = name_first(unseen)
            rank_zero_info(
                f"RankMonitor: no features of {names} (compiled, sharded, fused or unused)."
            )

    def ends_first_step(self, trainer: Trainer) -> bool:
        """Return once that the first optimizer step is done."""
        if self._first_step in (None, trainer.global_step):
            return False
        self._first_step = None
        return True

    def begin_validation_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:
        """Observe the first batch of the first loader, and a few later ones while the samples are too much alike."""
        if batch_idx == 0:
            latest = self.tracker.verdict.checks.get(Mode.VALIDATION)
            # A resumed run repeats the validation of its checkpoint.
            self._needs_samples = latest is None or latest.step != trainer.global_step
        sizes = (
            trainer.num_sanity_val_batches if trainer.sanity_checking else trainer.num_val_batches
        )
        is_chosen = batch_idx.bit_count() <= 1 or batch_idx + 1 == sizes[0]
        if self._needs_samples and is_chosen:
            self.tracker.begin_validation_batch(trainer, batch)

    def end_validation_batch(self, trainer: Trainer) -> None:
        """Judge a validation batch, if it was observed."""
        needs_samples = self.tracker.end_validation_batch(trainer)
        if needs_samples is not None:
            self._needs_samples = needs_samples

    def take_confirmation(self) -> bool:
        """Return whether a collapse has become certain since the last call; known on rank 0."""
        was_confirmed = self._is_confirmed
        self._is_confirmed = self.tracker.verdict.is_confirmed
        return self._is_confirmed and not was_confirmed

    def measure(self, trainer: Trainer, *, is_final: bool, log_layers: bool) -> dict[str, float]:
        """Measure what was observed, and return the values to log; a collective."""
        if not self.tracker.measure(trainer, is_final):
            return {}
        self.tracker.share_verdict(trainer, trainer.global_step if is_final else None)
        latest = self.tracker.latest()
        values = {"rank/num_collapsed": float(self.tracker.num_collapsed)}
        for key in EXTREMES:
            known = {name: x for name, each in latest.items() if (x := getattr(each, key)) >= 0}
            if known:
                values[f"rank/{key}"] = fmean(known.values())
            if log_layers:
                values |= {f"rank/{key}/{name}": x for name, x in known.items()}
        for output in self.tracker.verdict.ranks.get(Mode.TRAINING, ()):
            if isfinite(output.rank):
                values[f"rank/output_rank/{output.module}"] = output.rank
            values[f"rank/output_width/{output.module}"] = float(output.width)
        return values

    def end_window(self) -> None:
        """Let the next observed batch begin another measurement."""
        self.tracker.num_batches = 0
        self.tracker.observer.cancel()  # of a last batch that the module has skipped

    def _observes_batch(self, trainer: Trainer, batch_idx: int, schedule: Schedule) -> bool:
        """Return whether a measurement that gets features may come within the window of batches that begins now."""
        if self._first_step is not None:
            return True
        size = trainer.accumulate_grad_batches
        window = self.tracker.window
        ends_epoch = trainer.is_last_batch or batch_idx + window >= trainer.num_training_batches
        ahead = max((batch_idx % size + window) // size, ends_epoch) * self._steps_per_batch
        if schedule.may_end_within(trainer, ahead, ends_epoch=ends_epoch):
            return True
        is_due_after_epoch = ends_epoch and schedule.is_due_after_epoch(trainer, ahead=1)
        is_due = is_due_after_epoch or schedule.is_due(trainer, ahead)
        has_begun = self.tracker.num_batches > 0
        return is_due and (has_begun or self._can_afford(schedule))

    def _needs_verdict(self, step: int, schedule: Schedule) -> bool:
        """Return whether the next batch may decide on a collapse, or is the last from which one could still persist."""
        verdict = self.tracker.verdict
        size = self._steps_per_batch
        is_last_chance = size <= schedule.run_length - step - MIN_DURATION < 2 * size
        return not verdict.is_confirmed and (is_last_chance or verdict.awaits_training_batch(step))

    def _can_afford(self, schedule: Schedule) -> bool:
        """Return whether observing training steps is within its own budget, which equals that of the weights."""
        max_overhead = schedule.budget.max_overhead
        if max_overhead is None:
            return True
        spent = self.tracker.observer.seconds[Mode.TRAINING]
        return spent <= PLANNED * max_overhead * schedule.seconds
