"""Examine a training just before its first step, once for all plug-ins of this package in a Trainer."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from textwrap import fill
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import numpy as np
from lightning.pytorch.utilities import rank_zero_info
from torch.optim.lr_scheduler import SequentialLR

from lightning_sgd._inputs.validation import expect
from lightning_sgd._lightning.namespaces import STANDALONE, is_standalone
from lightning_sgd._run.checks import check_folders
from lightning_sgd._run.length import num_training_epochs, num_training_steps, steps_per_batch
from lightning_sgd._run.message import WIDTH, is_verbose
from lightning_sgd._run.protocols import (
    BeginsLater,
    HasReplicas,
    KeepsRandomStates,
    MeasuresAtIntervals,
    PlansSteps,
)
from lightning_sgd._tensors.distributed import gather_within

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

Level: TypeAlias = Literal["ok", "warning", "problem"]

HEADING = "lightning-sgd, before the first step:"
NEWEST_TESTED = 2, 6
PATIENCE = 600.0
"""Seconds for which a rank waits here for the others, which may still prepare their data."""
ENOUGH_MEASUREMENTS = 3
"""With fewer, monitors say nothing about the course of a run, and recommend nothing."""
FAR_OFF = 5
"""A schedule that gets so many times more calls than it plans, or fewer, is called at the wrong interval."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """One line of an examination.

    Attributes:
        level: ``problem`` stops a training or endangers its user; ``warning`` may cost something.
        text: What was found, and the remedy.
    """

    level: Level
    subject: str
    text: str

    def __str__(self) -> str:
        return f"{self.level:8} {self.subject}: {self.text}"


def preflight(trainer: Trainer, plugin: object) -> None:
    """Print the warnings about the run that begins, if this plug-in is the first of this package in it.

    Every callback and strategy calls this in ``on_train_start``, on all ranks.

    Raises:
        ValueError: If ranks with models of their own would wait for each other without end.
        RuntimeError: If a rank does not arrive here.
    """
    plugins = (*trainer.callbacks, trainer.strategy)  # type: ignore[attr-defined]  # set by a connector
    if plugin is next((each for each in plugins if _is_ours(each)), None):
        shown = [str(each) for each in examine_run(trainer) if each.level != "ok" or is_verbose()]
        if not is_verbose():
            shown = [fill(line, WIDTH, subsequent_indent=" " * 11) for line in shown]
        if shown:
            rank_zero_info("\n  ".join([HEADING, *shown]), extra={"heading": HEADING})


def _is_ours(plugin: object) -> bool:
    # Also a subclass that a user has written.
    return any(
        kind.__module__.partition(".")[0] == "lightning_sgd" for kind in type(plugin).__mro__
    )


def examine_run(trainer: Trainer) -> Iterator[Diagnosis]:
    """Examine batches, schedules and intervals of monitors."""
    # The collectives come first: all ranks come here, whatever they find below.
    yield _about_batches(trainer)
    check_folders(trainer)
    package = STANDALONE if is_standalone(trainer) else "lightning"
    yield from about_version(package, sys.modules[package].__version__)
    yield from examine_settings(trainer)


def about_version(package: str, installed: str) -> Iterator[Diagnosis]:
    """Warn of a minor version of Lightning that is newer than the tested ones."""
    if tuple(map(int, re.findall(r"\d+", installed)[:2])) > NEWEST_TESTED:
        tested = ".".join(map(str, NEWEST_TESTED))
        text = f"lightning-sgd patches private parts of Lightning, and is tested up to {tested}"
        remedy = f"upgrade lightning-sgd, or install `{package}=={tested}.*`"
        yield Diagnosis(
            "warning", "versions", f"{package} {installed} is untested: {text}; {remedy}"
        )


def examine_settings(trainer: Trainer) -> Iterator[Diagnosis]:
    """Compare schedules and intervals with the length of the run, in ``on_train_start``."""
    yield from _about_schedules(trainer)
    if not getattr(trainer, "fast_dev_run", False):
        yield from _about_intervals(trainer, num_training_steps(trainer))
        yield from _about_beginnings(trainer)
    yield from _about_batch_sizes(trainer)


def _about_batches(trainer: Trainer) -> Diagnosis:
    own = [trainer.num_training_batches, trainer.accumulate_grad_batches]
    counts, sizes = zip(*gather_within(trainer, own, PATIENCE), strict=True)
    steps = trainer.max_steps - trainer.global_step
    needed = steps * max(sizes) if trainer.max_steps >= 0 else math.inf
    # Only steps must be equal, and under manual optimization their number is unknown.
    if (
        isinstance(trainer.strategy, HasReplicas)
        and trainer.lightning_module.automatic_optimization
    ):
        if len(set(counts)) > 1 and len(set(np.ceil(np.divide(counts, sizes)))) == 1:
            return Diagnosis("ok", "batches", "equally many steps per epoch on all ranks")
        if trainer.max_steps < 0 or trainer.enable_validation or trainer.checkpoint_callbacks:
            refuse_unequal(counts, needed)
    return about_batches(counts, needed)


def refuse_unequal(counts: Sequence[float], needed: float = math.inf) -> None:
    """Refuse ranks with different numbers of batches: the others would wait until their timeout, half an hour.

    Args:
        counts: Batches of an epoch, by rank; infinite where that is not known.
        needed: Batches until ``max_steps``.
    """
    fewest = min(counts)
    expect(
        len(set(counts)) == 1 or needed <= fewest,
        "train_dataloader",
        "the same length on every rank",
        [_count(count) for count in counts],
        f"Set `limit_train_batches` to {_count(fewest)}, or give every rank the same number of samples. Otherwise "
        "some ranks would hang at the end of the epoch.",
    )


def about_batches(counts: Sequence[float], needed: float = math.inf) -> Diagnosis:
    """Compare the numbers of batches of the ranks.

    Args:
        counts: Batches of an epoch, by rank; infinite where that is not known.
        needed: Batches until ``max_steps``.

    Example:
        >>> print(about_batches([8, 8]))
        ok       batches: 8 per epoch, on each of 2 ranks
        >>> about_batches([8, 7]).level
        'warning'
    """
    ranks = f", on each of {len(counts)} ranks" if len(counts) > 1 else ""
    if len(set(counts)) > 1 and needed > min(counts):
        text = (
            f"{[_count(count) for count in counts]} by rank: ranks with fewer keep the others waiting; set "
            f"`limit_train_batches` to {_count(min(counts))}"
        )
        return Diagnosis("warning", "batches", text)
    if math.isinf(max(counts)):
        must = ", which must be the same on all ranks" if len(counts) > 1 else ""
        return Diagnosis("ok", "batches", f"unknown number per epoch{must}")
    return Diagnosis("ok", "batches", f"{_count(min(counts))} per epoch{ranks}")


def _count(number: float) -> int | str:
    return "unknown" if math.isinf(number) else int(number)


def steps_left(trainer: Trainer) -> float:
    """Return the optimizer steps that are left; infinite where that is not known."""
    return num_training_steps(trainer) - trainer.global_step


def _about_schedules(trainer: Trainer) -> Iterator[Diagnosis]:
    for config in trainer.lr_scheduler_configs:
        if hasattr(config.scheduler, "num_steps_per_call"):  # ours count the steps themselves
            yield about_schedule(config.scheduler, "step", num_training_steps(trainer))
            continue
        if config.interval == "step":
            left = steps_left(trainer) / steps_per_batch(trainer)
        else:
            left = num_training_epochs(trainer) - trainer.current_epoch
        num_calls = getattr(config.scheduler, "last_epoch", 0) + left / config.frequency
        finding = about_schedule(config.scheduler, config.interval, num_calls)
        if finding.level == "ok" and config.interval == "step":
            finding = _about_shortened_run(trainer, config.scheduler) or finding
        yield finding


def _about_shortened_run(trainer: Trainer, scheduler: Any) -> Diagnosis | None:
    """Warn if a callback removes steps and it cannot be verified that the scheduler reaches its end."""
    callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    planner = next((each for each in callbacks if isinstance(each, PlansSteps)), None)
    if planner is None or trainer.max_epochs == -1 or _is_ours(scheduler):
        return None
    num_steps = num_training_steps(trainer)
    if not planner.is_plan_exact:
        effect = "shortens the run unpredictably; set `max_steps` instead of `max_epochs`"
    elif _schedule_length(scheduler) is None and num_steps < trainer.estimated_stepping_batches:
        effect = f"shortens the run to {num_steps:.0f} steps; use that instead of `estimated_stepping_batches`"
    else:
        return None
    text = f"{type(scheduler).__name__} may not reach its end: {type(planner).__name__} {effect}"
    return Diagnosis("warning", "learning rate", text)


def _schedule_length(scheduler: Any) -> int | None:
    """Return the number of calls after which a decay ends, if the scheduler declares it."""
    if isinstance(scheduler, SequentialLR):
        last = _schedule_length(scheduler._schedulers[-1])
        return last and last + max(scheduler._milestones, default=0)
    length = getattr(scheduler, "total_steps", None) or getattr(scheduler, "T_max", None)
    for function in getattr(scheduler, "lr_lambdas", ()):  # Hugging Face binds it with `partial`
        length = length or getattr(function, "keywords", {}).get("num_training_steps")
    return length if isinstance(length, int) and length > 0 else None


def about_schedule(scheduler: Any, interval: str, num_calls: float) -> Diagnosis:
    """Say whether a learning-rate scheduler is called as often as it plans.

    Args:
        interval: ``step`` or ``epoch``, as Lightning was told.
        num_calls: Calls by the end of the run; infinite where that is not known.
    """
    name = type(scheduler).__name__
    planned = _schedule_length(scheduler)
    moves = f"{name} is stepped every {interval}"
    other = "epoch" if interval == "step" else "step"
    if getattr(scheduler, "interval", interval) != interval:
        return Diagnosis("warning", "learning rate", f"{moves}; set `interval: {other}`")
    if planned and not 1 / FAR_OFF <= num_calls / planned <= FAR_OFF:
        often = "an unknown number of times" if math.isinf(num_calls) else f"{num_calls:.0f} times"
        text = f"{moves}, {often}, but is configured for {planned} steps; set `interval: {other}`, or change its length"
        return Diagnosis("ok" if math.isinf(num_calls) else "warning", "learning rate", text)
    if planned and num_calls < planned - 1:  # no step uses the result of the last call
        text = f"{moves}, but the run ends before its {planned} steps; set its length to {num_calls:.0f}"
        return Diagnosis("warning", "learning rate", text)
    return Diagnosis("ok", "learning rate", moves)


def _about_intervals(trainer: Trainer, num_steps: float) -> Iterator[Diagnosis]:
    callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    intervals = {
        type(callback).__name__: every
        for callback in callbacks
        if isinstance(callback, MeasuresAtIntervals)
        # An epoch of unknown length has no number of steps.
        and math.isfinite(every := callback.steps_between_measurements(trainer))
    }
    if intervals:
        yield about_intervals(intervals, num_steps)


def about_intervals(intervals: Mapping[str, float], num_steps: float) -> Diagnosis:
    """Compare the intervals of all monitors with the length of the run.

    Args:
        intervals: Optimizer steps between two measurements, by monitor.
        num_steps: Optimizer steps of the run; infinite where that is not known.

    Example:
        >>> print(about_intervals({"RankMonitor": 500, "TailIndexMonitor": 10}, 60))
        warning  monitors: RankMonitor every 500 of 60 steps, too rarely for a trend; set `every_n_steps` to 20 or less
    """
    wanted = max(num_steps // ENOUGH_MEASUREMENTS, 1)
    rare = {name: every for name, every in intervals.items() if every > wanted}
    of = "" if math.isinf(num_steps) else f" of {num_steps:.0f}"
    each = ", ".join(f"{name} every {every:.0f}" for name, every in (rare or intervals).items())
    if not rare:
        return Diagnosis("ok", "monitors", f"{each}{of} steps")
    remedy = f"too rarely for a trend; set `every_n_steps` to {wanted:.0f} or less"
    return Diagnosis("warning", "monitors", f"{each}{of} steps, {remedy}")


def _about_batch_sizes(trainer: Trainer) -> Iterator[Diagnosis]:
    callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    planners = [type(each).__name__ for each in callbacks if isinstance(each, PlansSteps)]
    if len(planners) > 1:
        text = f"{' and '.join(planners)} override each other; remove one of them"
        yield Diagnosis("warning", "batch size", text)


def _about_beginnings(trainer: Trainer) -> Iterator[Diagnosis]:
    """Name plug-ins whose first effect lies beyond the end of the training."""
    num_steps = num_training_steps(trainer)
    for plugin in (*trainer.callbacks, trainer.strategy):  # type: ignore[attr-defined]  # set by a connector
        if isinstance(plugin, BeginsLater):
            first, setting = plugin.first_effect(trainer)
            if first > num_steps:
                text = (
                    f"{type(plugin).__name__} starts at step {first:.0f}, but the run ends at step "
                    f"{num_steps:.0f}; lower `{setting}`"
                )
                yield Diagnosis("warning", "settings", text)


def about_random_states(trainer: Trainer) -> Diagnosis:
    """Say whether checkpoints hold the random generators, from which dropout draws."""
    plugins = (*trainer.callbacks, trainer.strategy)  # type: ignore[attr-defined]  # set by a connector
    keepers = [type(each).__name__ for each in plugins if isinstance(each, KeepsRandomStates)]
    if keepers:
        return Diagnosis("ok", "random states", f"{keepers[0]} keeps them in checkpoints")
    text = (
        "not in checkpoints: dropout and shuffling will differ after resuming; add the callback "
        "`lightning_sgd.RandomStates`"
    )
    return Diagnosis("warning", "random states", text)
