"""Measure how far apart the models of the ranks are."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.distributed import gather_numbers, reduce_mean
from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    consensus_distance,
    distance,
    real,
)

CHUNK = 2**22
"""Number of elements that are held in float64 and reduced at a time."""


def distance_between_models(trainer: Trainer, pl_module: LightningModule) -> float:
    """Return the RMS distance of the ranks' trained parameters from their mean."""
    # Lazy layers have no weights before the first batch.
    own = (param for param in pl_module.parameters() if param.requires_grad)
    trained = [param.detach() for param in own if not is_lazy(param)]
    if trainer.world_size == 1 or not trained:
        return 0.0
    distances = [_from_mean(chunk, trainer.world_size) for chunk in _chunks(trained)]
    gathered = gather_numbers(trainer, [float(torch.stack(distances).square().sum())])
    return consensus_distance([squared for (squared,) in gathered])


def _from_mean(tensors: Sequence[Tensor], num_ranks: int) -> Tensor:
    # In float64 the mean of equal models is that model, and the distance exactly zero.
    flat = FlatBuffers(tensors, exact=True)
    flat.pack()
    for buffer in flat.buffers:
        reduce_mean(buffer, num_ranks)
    return distance(flat.tensors, flat.views)


def _chunks(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    chunk: list[Tensor] = []
    size = 0
    for piece in (piece for tensor in tensors for piece in real(tensor).reshape(-1).split(CHUNK)):
        if size + len(piece) > CHUNK:
            yield chunk
            chunk, size = [], 0
        chunk.append(piece)
        size += len(piece)
    yield chunk
