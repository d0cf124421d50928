"""The training samples at which the kernel is looked at."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd._batches import find_places, value_at
from lightning_sgd.callbacks._monitoring.extra_batches import (
    draws_from_all_rows,
    load_samples,
    seed_transforms,
    to_device,
)
from lightning_sgd.functional.tangent_kernel.losses import LossName
from lightning_sgd.functional.tangent_kernel.operator import ForwardFunction, TangentKernelOperator

MAX_OUTPUTS = 2**22
"""Numbers in the outputs of all samples together: 20 vectors of this length take 0.7 GB."""


def obstacle_to_samples(trainer: Trainer) -> str | None:
    """Return the reason why training samples cannot be drawn by their numbers; ``None`` if there is none."""
    loader = trainer.train_dataloader
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return "samples can be drawn from a single DataLoader with a map-style data set only"
    if not draws_from_all_rows(trainer, loader):
        return "the training loader chooses or prepares its samples itself"
    return None


def load_pairs(
    trainer: Trainer, num_samples: int, keys: tuple[str | int | None, str | int | None], seed: int
) -> tuple[Tensor, Tensor]:
    """Load inputs and targets of the same samples at every look, on every rank.

    Args:
        trainer: Without an obstacle.
        num_samples: How many, at most.
        keys: Where inputs and targets are in a batch, if they cannot be found.
        seed: Decides on the samples, and on random transforms of them.

    Raises:
        ValueError: If inputs or targets are not found.
    """
    loader: DataLoader[Any] = trainer.train_dataloader  # type: ignore[assignment]  # else there is an obstacle
    seed_transforms(seed)
    num_rows = len(loader.dataset)  # type: ignore[arg-type]  # map-style
    generator = torch.Generator().manual_seed(seed)
    rows = torch.randperm(num_rows, generator=generator)[:num_samples].tolist()
    batch = to_device(load_samples(loader, rows), trainer)
    places = find_places(batch, *keys)
    return value_at(batch, places.inputs), value_at(batch, places.targets)


class Problem(NamedTuple):
    """What a network has to learn.

    Attributes:
        inputs: Those of the samples.
        targets: The same.
        forward_fn: Function of module and inputs that returns the outputs; ``None`` for the module itself.
    """

    inputs: Tensor
    targets: Tensor
    forward_fn: ForwardFunction | None


def pose_problem(
    module: LightningModule,
    inputs: Tensor,
    targets: Tensor,
    forward_fn: ForwardFunction | None,
    loss: LossName | None,
) -> Problem:
    """Leave out samples that would take too much memory, all if need be; give two classes an output each.

    Args:
        module: The network.
        inputs: Those of all samples.
        targets: The same.
        forward_fn: As the user gave it.
        loss: As the user gave it.
    """
    num_outputs = TangentKernelOperator(module, inputs[:1], forward_fn).outputs.numel()
    num_samples = MAX_OUTPUTS // num_outputs
    inputs, targets = inputs[:num_samples], targets[:num_samples]
    has_two_classes = bool(((targets == 0) | (targets == 1)).all())
    if num_outputs > 1 or loss == "mse" or not has_two_classes:
        return Problem(inputs, targets, forward_fn)

    def two_scores(module: LightningModule, inputs: Tensor) -> Tensor:
        """Return what a softmax turns into the probabilities that a sigmoid has."""
        score = module(inputs) if forward_fn is None else forward_fn(module, inputs)
        score = score.reshape(-1, 1)
        return torch.cat([torch.zeros_like(score), score], dim=1)

    return Problem(inputs, targets.flatten().long(), two_scores)
