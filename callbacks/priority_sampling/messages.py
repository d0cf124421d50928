"""What ``PrioritySampling`` says before the first step."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from lightning.pytorch import Trainer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._run._message import MessageLike, detail
from lightning_sgd._run.length import num_training_epochs
from lightning_sgd._run.log import logger_names
from lightning_sgd.callbacks._monitoring.batch_norms import batch_norms
from lightning_sgd.sampling import PrioritySampler


def describe_start(
    trainer: Trainer, sampler: PrioritySampler, settings: Mapping[str, Any]
) -> MessageLike:
    """Return the start message, given the arguments of the callback."""
    score = settings["score"]
    selection = settings["selection"]
    beta_end = settings["beta_end"]
    score = score if isinstance(score, str) else score.__name__
    size = sampler.batch_size * sampler.num_replicas
    if selection is not None:
        what = selection.describe()
    else:
        end = "" if beta_end is None else f", beta_end={beta_end:g}"
        what = (
            f"warmup_epochs={sampler.warmup_epochs}, order={settings['order']}, "
            f"uniform_mix={settings['uniform_mix']:g}, beta={settings['beta']:g}{end}"
        )
    ranks = sampler.num_replicas
    exchange = f"{8 * size} bytes gathered per batch, " if ranks > 1 else ""
    is_biased = selection is not None or settings["beta"] < 1 or beta_end not in (None, 1)
    norms = is_biased and bool(batch_norms(trainer.lightning_module))
    bias = "batch norm statistics are biased towards hard samples; " if norms else ""
    rest = f": {what}; {exchange}{bias}values go to {logger_names(trainer)}."
    printed = "; this biases batch norm statistics." if norms else "."
    return f"{sampler.num_in_dataset} samples in batches of {size} by {score}" + detail(
        rest, printed
    )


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
