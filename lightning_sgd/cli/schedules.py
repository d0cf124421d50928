"""The scheduler of a config, with the interval and the length that it gets if the config does not give them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.cli import instantiate_class
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CyclicLR, OneCycleLR

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._run.length import num_stepping_batches, num_training_steps, steps_per_batch
from lightning_sgd.cli.class_names import resolve
from lightning_sgd.lr_schedulers import WarmupCosineLR


@dataclass(frozen=True)
class Schedule:
    """Builds the scheduler of a config, and fits it to the run.

    Attributes:
        settings: Its ``class_path`` and ``init_args``.
        interval: That of the config, if it has one.
        has_default: Whether to choose an interval otherwise; not if the CLI overrides ``configure_optimizers``.
        max_epochs: As in the config; the Trainer replaces ``None`` by 1000.
    """

    settings: Mapping[str, Any]
    interval: str | None
    has_default: bool
    max_epochs: int | None
    max_steps: int | None

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments of the scheduler's constructor."""
        return dict(self.settings.get("init_args", {}))

    @property
    def interval_by_length(self) -> str | None:
        """The default of a ``OneCycleLR`` or ``CyclicLR``, which torch defines per step; ``None`` if none applies."""
        if self.interval or not self.has_default or not self._is_a((OneCycleLR, CyclicLR)):
            return None
        length = _cycle_length(self.arguments)
        if length is None or self.max_epochs is None:
            return "step"
        ends_by_steps = self.max_steps is not None and 0 < self.max_steps <= length
        # Too short for two steps in each epoch; and with one, both intervals are the same.
        counts_epochs = length < 2 * self.max_epochs and not ends_by_steps
        return "epoch" if counts_epochs else "step"

    @property
    def _follows_the_run(self) -> bool:
        return self._is_a(WarmupCosineLR) and self.arguments.get("total_steps", 0) is None

    def _is_a(self, classes: type | tuple[type, ...]) -> bool:
        found = resolve(self.settings["class_path"], ())
        return isinstance(found, type) and issubclass(found, classes)

    def build(self, optimizer: Optimizer) -> Any:
        """Create the scheduler."""
        arguments = self.arguments
        if self._follows_the_run:
            # The shortest one, until `begin`. Asking the Trainer now would make it load the data before it has
            # restored their position.
            warmup_steps = arguments.get("warmup_steps", 0)
            arguments["total_steps"] = math.ceil(warmup_steps) if 1 < warmup_steps < math.inf else 1
        path = self.settings["class_path"]
        return instantiate_class(optimizer, {"class_path": path, "init_args": arguments})

    def begin(self, trainer: Trainer, scheduler: Any) -> str:
        """Set length and interval once a checkpoint is restored, and return what the user may not expect of them."""
        if self._follows_the_run:
            scheduler.extend(_total_steps(trainer))
        if self.interval:
            _set_interval(trainer, self.interval)
            return ""
        if not self.has_default:
            return ""
        default = getattr(scheduler, "interval", self.interval_by_length)
        if default != "step":
            default = "epoch"
        interval = _interval_so_far(trainer, scheduler) or default
        if interval == "step":  # `epoch` is Lightning's default, which a callback may have changed
            _set_interval(trainer, interval)
            _expect_enough_steps(trainer, scheduler)
        stepped = f"{type(scheduler).__name__} is stepped every {interval}"
        if interval != default:
            return f"{stepped}, as before the checkpoint. Set `interval` to change that."
        if interval == self.interval_by_length == "epoch":
            return f"{stepped}, since its length is near `max_epochs` or below it. Set `interval` to change that."
        return ""


def _cycle_length(arguments: Mapping[str, Any]) -> float | None:
    if step_size_up := arguments.get("step_size_up"):
        return float(step_size_up + (arguments.get("step_size_down") or step_size_up))
    epochs = arguments.get("epochs") or 0
    steps_per_epoch = arguments.get("steps_per_epoch") or 0
    return arguments.get("total_steps") or epochs * steps_per_epoch or None


def _set_interval(trainer: Trainer, interval: str) -> None:
    for config in trainer.lr_scheduler_configs:
        config.interval = interval


def _interval_so_far(trainer: Trainer, scheduler: object) -> str | None:
    """Tell from Lightning's counters how a resumed run has stepped its scheduler; ``None`` if they cannot tell."""
    if getattr(scheduler, "num_steps_per_call", None) == 1:  # it may have stepped itself
        return None
    num_calls = trainer.fit_loop.epoch_loop.scheduler_progress.total.completed
    num_steps = trainer.global_step / steps_per_batch(trainer)
    # A checkpoint may fall between an epoch or a step and its call.
    if num_calls > trainer.current_epoch + 1:
        return "step"
    if trainer.current_epoch - 1 <= num_calls < num_steps - 1:
        return "epoch"
    return None


def _total_steps(trainer: Trainer) -> int:
    num_steps = num_training_steps(trainer)
    expect(
        math.isfinite(num_steps),
        "total_steps",
        "given for a run of unknown length",
        None,
        "Set `trainer.max_steps`, or `total_steps` of the scheduler.",
    )
    return int(num_steps)


def _expect_enough_steps(trainer: Trainer, scheduler: object) -> None:
    """Reject a cycle that would raise an error in the middle of the run."""
    if not isinstance(scheduler, OneCycleLR):
        return
    num_steps = num_stepping_batches(trainer)
    expect(
        scheduler.total_steps >= num_steps or math.isinf(num_steps),
        "total_steps",
        f"at least the {num_steps:.0f} steps of the run",
        Words(f"{scheduler.total_steps} for {type(scheduler).__name__}"),
        "If it counts epochs, set `interval: epoch`. If the run will stop early, set `interval: step`.",
    )
