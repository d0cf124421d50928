"""What ``PrioritySampling`` says before the first step."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from lightning.pytorch import Trainer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._run.length import num_training_epochs
from lightning_sgd._run.log import logger_names
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd.callbacks._monitoring.batch_norms import batch_norms
from lightning_sgd.sampling import PrioritySampler
from lightning_sgd.sampling.selection import Selection


def describe_start(
    trainer: Trainer, sampler: PrioritySampler, settings: Mapping[str, Any]
) -> MessageLike:
    """Return the start message, given the arguments of the callback."""
    score = settings["score"]
    score_name = score if isinstance(score, str) else score.__name__
    size = sampler.batch_size * sampler.num_replicas
    details = f": {_describe_draws(sampler, settings)}; "
    printed = "."
    if sampler.num_replicas > 1:
        details += f"{8 * size} bytes gathered per batch, "
    if _is_biased(settings) and batch_norms(trainer.lightning_module):
        details += "batch norm statistics are biased towards hard samples; "
        printed = "; this biases batch norm statistics."
    details += f"values go to {logger_names(trainer)}."
    summary = f"{sampler.num_in_dataset} samples in batches of {size} by {score_name}"
    return summary + detail(details, printed)


def _describe_draws(sampler: PrioritySampler, settings: Mapping[str, Any]) -> str:
    selection: Selection | None = settings["selection"]
    if selection is not None:
        return selection.describe()
    text = (
        f"warmup_epochs={sampler.warmup_epochs}, order={settings['order']}, "
        f"uniform_mix={settings['uniform_mix']:g}, beta={settings['beta']:g}"
    )
    if settings["beta_end"] is not None:
        text += f", beta_end={settings['beta_end']:g}"
    return text


def _is_biased(settings: Mapping[str, Any]) -> bool:
    if settings["selection"] is not None:
        return True
    return bool(settings["beta"] < 1 or settings["beta_end"] not in (None, 1))


def warn_of_run_length(trainer: Trainer, settings: Mapping[str, Any]) -> None:
    """Warn if the run ends during warm-up, or has no end for a schedule to reach."""
    epochs = num_training_epochs(trainer)
    warmup = settings["warmup_epochs"]
    trial = getattr(trainer, "fast_dev_run", False) or settings["selection"] is not None
    if not trial and 0 < epochs <= warmup:
        warn_no_effect(
            f"PrioritySampling has no effect: all {epochs:.3g} epochs are warm-up. Lower `warmup_epochs`."
        )
    schedules = {
        "beta_end": settings["beta_end"],
        "pressure_end": settings["pressure_end"],
        "selection.start": getattr(settings["selection"], "start", None) or None,
    }
    for name, value in schedules.items():
        if value is not None and math.isinf(epochs):
            warn_no_effect(
                f"`{name}` is never reached in a run without a limit. Set `max_steps` or `max_epochs`."
            )
