"""Estimate the statistics of batch normalisation anew, for weights that no batch has seen in training."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from typing import Any, Literal, TypeAlias

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader

from lightning_sgd.callbacks._monitoring.extra_batches import (
    forward_pass,
    side_effect_free,
    spread_batches,
)
from lightning_sgd.callbacks._monitoring.module_state import random_states_kept
from lightning_sgd.callbacks.tail_averaging.averaged_weights import average_over_ranks

BatchNormPolicy: TypeAlias = Literal["recalibrate", "average", "keep"]

STATISTICS = ("running_mean", "running_var")


def describe_statistics(policy: BatchNormPolicy, num_batches: int, obstacle: str | None) -> str:
    """Say where the statistics of an average come from.

    Args:
        policy: What the user chose.
        num_batches: Batches for ``recalibrate``.
        obstacle: Why there cannot be any, if there cannot.
    """
    if obstacle is not None:
        return f"averaged, too, because {obstacle}"
    return {
        "recalibrate": f"recomputed from up to {num_batches} extra batches",
        "average": "averaged, too",
        "keep": "those of the last step",
    }[policy]


def batch_norms(module: nn.Module, frozen: Collection[str] = ()) -> dict[str, _BatchNorm]:
    """Return the batch norm layers that have running statistics and are not named in ``frozen``."""
    return {
        name: part
        for name, part in module.named_modules()
        if isinstance(part, _BatchNorm) and part.running_mean is not None and name not in frozen
    }


def is_frozen(layer: nn.Module) -> bool:
    """Return whether a forward pass leaves the running statistics unchanged."""
    if not isinstance(layer, _BatchNorm):  # replaced during the run, as by a FrozenBatchNorm2d
        return True
    return not (layer.training and layer.track_running_stats) or layer.momentum == 0


def statistics_of(module: nn.Module, frozen: Collection[str] = ()) -> dict[str, Tensor]:
    """Return the means and variances that batch normalisation keeps, by name."""
    return {
        f"{name}.{key}".removeprefix("."): getattr(layer, key)
        for name, layer in batch_norms(module, frozen).items()
        for key in STATISTICS
    }


def estimate_statistics(
    trainer: Trainer, module: LightningModule, num_batches: int, frozen: Collection[str] = ()
) -> dict[str, Tensor]:
    """Estimate means and variances at the present weights, by forward passes of training batches.

    Each is the mean over the batches, as ``torch.optim.swa_utils.update_bn`` computes it. Other layers behave as in
    evaluation, where the statistics are used. Nothing else is changed, random states included.

    Args:
        trainer: In training, on all ranks.
        module: The module.
        num_batches: Number of batches, shared out over the ranks; at most one epoch.
        frozen: Names of layers that keep their statistics.
    """
    loader: DataLoader[Any] = trainer.train_dataloader  # type: ignore[assignment]  # a single one, see the caller
    with random_states_kept(), side_effect_free(module, train_mode=False, loader=loader):
        # Augmentation is the same every time, so that a resumed training finds the same statistics.
        torch.manual_seed(trainer.global_rank)
        for layer in batch_norms(module, frozen).values():
            # Without momentum a layer averages over all batches, and the first one replaces the old statistics. They
            # are not reset, so that a layer which evaluation skips, such as an auxiliary head, keeps them.
            layer.get_buffer("num_batches_tracked").zero_()
            layer.momentum, layer.training = None, True
        with closing(spread_batches(trainer, loader, num_batches)) as batches:
            for batch in batches:
                forward_pass(trainer, module, batch)
        found = {name: x.detach().clone() for name, x in statistics_of(module, frozen).items()}
    average_over_ranks(list(found.values()), trainer.world_size)
    return found
