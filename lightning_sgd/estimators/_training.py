"""Run a Trainer quietly inside an estimator's ``fit`` and collect the logged metrics."""

from __future__ import annotations

import logging
import warnings
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_sgd._lightning.namespaces import RENAMED, is_instance
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.data.tables.batches import TableGroups, TableRows, as_it_is
from lightning_sgd.models.grownet import GrowNet

LOGGERS = (*RENAMED, *RENAMED.values())
"""Both of Lightning's packages print through the logger of the one that was imported last."""


class History(Callback):
    """Keep what is logged, epoch by epoch."""

    def __init__(self) -> None:
        self.values: dict[str, list[float]] = defaultdict(list)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:  # noqa: ARG002  # as Lightning calls it
        """Read the metrics of the epoch."""
        for key, value in trainer.callback_metrics.items():
            self.values[key].append(float(value))


def train(
    module: GrowNet,
    rows: dict[str, Tensor],
    held_out: dict[str, Tensor] | None,
    batch_size: int,
    seed: int,
    verbose: int,
    settings: dict[str, Any],
) -> dict[str, list[float]]:
    """Train a module on tensors, and return what it logged in each epoch.

    Args:
        verbose: If positive, show a progress bar and Lightning's messages.
    """
    history = History()
    own = {
        "max_epochs": module.plan.num_epochs(module.num_fitted),
        "logger": False,
        "enable_checkpointing": False,
        "enable_model_summary": False,
        "enable_progress_bar": verbose > 0,
        "num_sanity_val_steps": 0,
        **settings,
    }
    given = own.get("callbacks") or []
    own["callbacks"] = [history, *([given] if is_instance(given, Callback) else given)]
    train_loader = _loader(rows, batch_size, seed)
    # Larger batches: nothing is kept for a backward pass.
    val_loader = None if held_out is None else _loader(held_out, 4 * batch_size)
    with _silence(verbose):
        Trainer(**own).fit(module, train_loader, val_loader)
    module.trainer = None  # it holds the data, and cannot be copied
    return dict(history.values)


def _loader(rows: dict[str, Tensor], batch_size: int, seed: int | None = None) -> DataLoader[Any]:
    dataset = TableGroups(rows) if "group" in rows else TableRows(*rows.values())
    if isinstance(dataset, TableGroups):
        batch_size = max(1, round(batch_size * len(dataset) / len(rows["group"])))
    settings: dict[str, Any] = {"collate_fn": as_it_is, "generator": torch.Generator()}
    if seed is None:
        return DataLoader(dataset, batch_size, **settings)
    # Batch normalisation cannot train on a single row.
    drop_last = len(dataset) > batch_size and len(dataset) % batch_size == 1
    return ResumableDataLoader(
        dataset, batch_size, shuffle=True, seed=seed, drop_last=drop_last, **settings
    )


@contextmanager
def _silence(verbose: int) -> Iterator[None]:
    """Suppress Lightning's startup messages, which would repeat in every ``fit`` of a grid search."""
    loggers = [logging.getLogger(name) for name in LOGGERS]
    levels = [logger.level for logger in loggers]
    with warnings.catch_warnings():
        # All are advice for programs with a Trainer of their own: on workers, devices and logging intervals.
        warnings.filterwarnings("ignore", module=r"lightning\.")
        warnings.filterwarnings("ignore", ".*treespec, LeafSpec.*", FutureWarning)
        try:
            for logger in loggers:
                logger.setLevel(logger.level if verbose > 0 else logging.ERROR)
            yield
        finally:
            for logger, level in zip(loggers, levels, strict=True):
                logger.setLevel(level)
