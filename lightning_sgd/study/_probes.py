"""Measurements and controls of the built-in studies."""

from __future__ import annotations

import re
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor
from torch.nn.functional import cross_entropy

_COUNTERS = Path("/proc/self/io")


def _predict(module: Any, rows: slice) -> tuple[Tensor, Tensor]:
    """Return the logits and labels of some training images of an ``IDXDataModule``."""
    dataset = module.trainer.datamodule.train_set
    return module(dataset.images[rows].to(module.device)), dataset.labels[rows].to(module.device)


class _TrainingFit(Callback):
    """Log ``train/loss`` and ``train/accuracy`` of the final weights on a small training set, to show convergence."""

    def on_test_epoch_end(self, _: Trainer, pl_module: LightningModule) -> None:
        """Evaluate the whole set as one batch."""
        logits, labels = _predict(pl_module, slice(None))
        accuracy = 100 * (logits.argmax(-1) == labels).float().mean()
        pl_module.log_dict(
            {"train/loss": cross_entropy(logits, labels), "train/accuracy": accuracy}
        )


def _gaussian_loss(module: LightningModule, _: object) -> Tensor:
    """Return a loss whose gradient is Gaussian, with the covariance of real gradients up to a factor: a control.

    Each call weights the losses of the same 1,024 training images with new Gaussian numbers that sum to zero.
    """
    losses = cross_entropy(*_predict(module, slice(1024)), reduction="none")
    weights = torch.randn_like(losses)
    return ((weights - weights.mean()) * losses).mean()


class _BytesWritten(Callback):
    """Log ``bytes_written``: what the process writes in the median step, sockets included. Linux only.

    Unlike a strategy's own count, it includes the collectives of callbacks and the headers of messages.
    """

    def __init__(self) -> None:
        self._totals: list[int] = []

    def on_train_batch_start(self, *_: Any) -> None:
        """Read the kernel's counter."""
        if _COUNTERS.exists():
            counters = _COUNTERS.read_text(encoding="utf-8")
            self._totals += map(int, re.findall(r"wchar:\s*(\d+)", counters))

    def on_validation_epoch_end(self, _: Trainer, pl_module: LightningModule) -> None:
        """Take the median, which ignores the steps that validate or write logs."""
        if len(self._totals) > 1:
            written = median(after - before for before, after in pairwise(self._totals))
            pl_module.log("bytes_written", float(written), sync_dist=True)
