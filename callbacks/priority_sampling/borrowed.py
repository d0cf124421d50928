"""Replace the user's data loader for one run, and evaluate the user's step without side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from lightning.pytorch import LightningModule, Trainer

from lightning_sgd._lightning.loops import data_source
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.callbacks._monitoring.extra_batches import evaluate_layers, side_effect_free


def replace_train_dataloader(
    trainer: Trainer, patches: Patches, replace: Callable[[object], object]
) -> None:
    """Replace the training data loader, whether Lightning gets it from an argument, the module or a data module."""
    patches.wrap(data_source(trainer), "dataloader", lambda original: replace(original()))


@contextmanager
def side_effect_free_eval(module: LightningModule) -> Iterator[None]:
    """Run the step's training branch without gradients, dropout or batch statistics, and restore what it changes."""
    with side_effect_free(module, train_mode=True), torch.no_grad():
        evaluate_layers(module)
        yield
