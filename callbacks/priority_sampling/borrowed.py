"""Replace the user's data loader for one run, and evaluate the user's step without side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from lightning.pytorch import LightningModule, Trainer

from lightning_sgd._lightning.loops import data_source
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.callbacks._monitoring.extra_batches import side_effect_free


def replace_train_dataloader(
    trainer: Trainer, patches: Patches, replace: Callable[[object], object]
) -> None:
    """Replace the training data loader, whether Lightning gets it from an argument, the module or a data module."""
    patches.wrap(data_source(trainer), "dataloader", lambda original: replace(original()))


@contextmanager
def side_effect_free_eval(module: LightningModule) -> Iterator[None]:
    """Evaluate without gradients, and restore what a training step changes: buffers, statistics; logs are dropped."""
    with side_effect_free(module, train_mode=False), torch.no_grad():
        yield
