"""Say why a monitor has too few measurements for a conclusion, and which setting would give enough."""

from __future__ import annotations

import math

from lightning.pytorch import Trainer

from lightning_sgd._run.finding import Finding, with_advice, with_caveat, with_details
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd.callbacks._monitoring.messages import describe_interval
from lightning_sgd.callbacks._monitoring.schedule import Schedule


def describe_too_few(
    trainer: Trainer,
    schedule: Schedule,
    num_measurements: int,
    enough: int = ENOUGH_MEASUREMENTS,
    at: str = "",
) -> str:
    """Return a sentence on why there were so few measurements, and what to change; empty if there were enough.

    ``at`` are words that follow "measurements", if only some of them count.
    """
    if num_measurements >= enough:
        return ""
    if num_measurements == 0:
        problem = f"There was no measurement{at}"
    elif num_measurements == 1:
        problem = f"One measurement{at} is too few to show a trend"
    else:
        problem = f"{num_measurements} measurements{at} are too few to show a trend"
    num_steps = schedule.num_steps_watched(trainer)
    length = "1 step" if num_steps == 1 else f"{num_steps} steps"
    reason, settings = _reason_and_settings(trainer, schedule, enough)
    remedy = f"; set {settings}" if settings else ""
    return f" {problem}: the run had {length}{reason}{remedy}."


def with_too_few(
    finding: Finding,
    trainer: Trainer,
    schedule: Schedule,
    num_measurements: int,
    enough: int = ENOUGH_MEASUREMENTS,
) -> Finding:
    """Add :func:`describe_too_few` to a finding, and make its remedy the action if there is no other."""
    few = describe_too_few(trainer, schedule, num_measurements, enough)
    if finding.action or not few:
        return with_details(finding, few)
    reason, settings = _reason_and_settings(trainer, schedule, enough)
    if not (reason or settings):
        return with_caveat(finding, few)
    remedy = f"set {settings}" if settings else "train for longer"
    return with_advice(with_details(finding, few), f"For more measurements, {remedy}.")


def _reason_and_settings(trainer: Trainer, schedule: Schedule, enough: int) -> tuple[str, str]:
    """Return words that follow the length of the run, and the settings that give enough measurements, if any."""
    steps = schedule.num_steps_watched(trainer)
    if steps < enough or schedule.is_interrupted:
        return "", ""
    reason = ""
    settings = []
    # An interval in epochs may be longer than the run, too.
    done = steps if schedule.unit == "step" else schedule.count(trainer)
    if schedule.budget.every * enough > done and not schedule.is_short(trainer):
        reason = f", with a measurement {describe_interval(trainer, schedule)}"
        settings.append(f"`every_n_steps` to {steps // enough}")
    overhead = schedule.budget.overhead_for(enough, schedule.seconds)
    if overhead is not None:
        if overhead > 1:
            return f"{reason}, which took less time than {enough} measurements", ""
        # Round up to one significant digit.
        unit = 10.0 ** math.floor(math.log10(overhead))
        rounded = math.ceil(overhead / unit) * unit
        settings.append(f"`max_overhead` to {rounded:g}")
    return reason, " and ".join(settings)
