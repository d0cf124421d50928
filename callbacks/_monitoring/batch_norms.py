"""Estimate the statistics of batch normalization anew, for weights that no batch has seen in training."""

from __future__ import annotations

from collections.abc import Collection, Generator
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.devices import foreach_copy_, seed_torch
from lightning_sgd._tensors.shards import free_gathered_weights
from lightning_sgd.callbacks._monitoring.extra_batches import (
    can_draw,
    evaluate_layers,
    forward_pass,
    side_effect_free,
)
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.functional.distributed.buffer_rounds import STATISTICS
from lightning_sgd.functional.distributed.flat_gradients import are_finite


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
    trainer: Trainer, batches: Generator[Any, None, None], frozen: Collection[str] = ()
) -> dict[str, Tensor]:
    """Estimate means and variances at the present weights, by forward passes of training batches.

    Each is the mean over the batches, as ``torch.optim.swa_utils.update_bn`` computes it. The module has the mode of
    training, but dropout is off, as where the statistics are used. Nothing else is changed, random states included.
    A batch whose statistics are not finite is left out, as ``SkipBadSteps`` has left it out of training.

    Args:
        trainer: In training, on all ranks.
        batches: Loads those of this rank, equally many on all.
        frozen: Names of layers that keep their statistics.
    """
    module = trainer.lightning_module
    loader = trainer.train_dataloader if can_draw(trainer.train_dataloader) else None
    devices = training_devices(trainer)
    with random_states_kept(devices), side_effect_free(module, train_mode=True, loader=loader):
        evaluate_layers(module)
        # Augmentation is the same every time, so that a resumed training finds the same statistics.
        seed_torch(trainer.global_rank, devices)
        for layer in batch_norms(module, frozen).values():
            # Without momentum a layer averages over all batches, and the first one replaces the old statistics. They
            # are not reset, so that a layer which these batches skip keeps them.
            layer.get_buffer("num_batches_tracked").zero_()
            layer.momentum = None
            layer.training = True
        # A checkpoint may be saved inside a step, whose autocast has cached casts of other weights.
        torch.clear_autocast_cache()
        try:
            for batch in batches:
                _count_if_finite(trainer, batch, frozen)
        finally:
            batches.close()
            torch.clear_autocast_cache()
            free_gathered_weights(module)
        return {name: x.detach().clone() for name, x in statistics_of(module, frozen).items()}


def _count_if_finite(trainer: Trainer, batch: Any, frozen: Collection[str]) -> None:
    module = trainer.lightning_module
    layers = batch_norms(module, frozen).values()
    statistics = list(statistics_of(module, frozen).values())
    state = [*statistics, *(layer.get_buffer("num_batches_tracked") for layer in layers)]
    before = [each.clone() for each in state]
    forward_pass(trainer, module, batch)
    if not are_finite(statistics):
        foreach_copy_(state, before)
