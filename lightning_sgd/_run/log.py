"""Log the metrics of plug-ins."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import MLFlowLogger

from lightning_sgd._lightning.loops import is_accumulating, num_stepped_batches
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.mlflow_keys import log_to_mlflow
from lightning_sgd._run.run import Run


def log_metrics(trainer: Trainer, values: Mapping[str, float], num_uncounted: int = 0) -> None:
    """Log values that all ranks agree on, now, to the loggers and to ``callback_metrics``.

    Steps follow Lightning's convention: values after the k-th step are logged at k - 1, like that step's loss, and
    values before the first step at 0. ``LightningModule.log`` is bypassed because it would reduce across ranks again
    and drop values that do not fall on ``log_every_n_steps``.

    Args:
        num_uncounted: 1 in the hooks of a batch that stepped, which Lightning counts only after them.
    """
    step = max(0, num_stepped_batches(trainer) + num_uncounted - 1)
    run = Run.of(trainer)
    for logger in () if run.has_no_steps else trainer.loggers:
        with run.reporting(f"{type(logger).__name__} failed to log metrics"):
            if is_instance(logger, MLFlowLogger):
                log_to_mlflow(logger, values, step)
            else:
                logger.log_metrics(dict(values), step=step)
    keep_metrics(trainer, values)


def keep_metrics(trainer: Trainer, values: Mapping[str, float]) -> None:
    """Let callbacks such as EarlyStopping and ModelCheckpoint find these values, without logging them."""
    # Tensors, because they compare with functions of torch.
    trainer.callback_metrics.update({key: torch.tensor(value) for key, value in values.items()})


def is_log_due(trainer: Trainer) -> bool:
    """Decide as Lightning does whether to log after this batch: once per batch that steps, however many optimizers."""
    every: int = trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
    num_stepped = num_stepped_batches(trainer) + 1
    return bool(every and not is_accumulating(trainer) and num_stepped % every == 0)


def logger_names(trainer: Trainer) -> str:
    """Name the loggers, for a sentence that says where values go."""
    return ", ".join(type(logger).__name__ for logger in trainer.loggers) or "no logger"
