"""A byte-level transformer, and Python's reference manual as its text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn

from lightning_sgd.study.data import read_reference

NUM_HOSTS, RANKS_PER_HOST = 2, 2
CONTEXT, HEAD_SIZE = 32, 64
NUM_VALIDATION = 128
"""Sequences that are held out."""
WARM_UP = 8
"""Steps over which the learning rate rises."""


@dataclass(frozen=True)
class Settings:
    """What all contenders have in common; ``batch_size`` counts sequences per rank."""

    rate: str = "100mbit"
    width: int = 384
    depth: int = 3
    batch_size: int = 20
    lr: float = 0.002
    period: int = 32
    snapshot_every_n_steps: int = 8


@cache
def sequences() -> tuple[Tensor, Tensor]:
    """Return disjoint training and validation sequences of ``CONTEXT + 1`` bytes, in a fixed random order."""
    text = torch.tensor(list(read_reference()))
    rows = text.unfold(0, CONTEXT + 1, CONTEXT + 1)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[NUM_VALIDATION:], rows[:NUM_VALIDATION]


class Transformer(LightningModule):
    """Predicts the next byte. Initial weights and batches are the same in every run."""

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.settings, width = settings, settings.width
        self.embedding = nn.Embedding(256, width)
        self.positions = nn.Parameter(torch.randn(CONTEXT, width))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, width // HEAD_SIZE, 4 * width, dropout=0.0, batch_first=True, norm_first=True
            )
            for _ in range(settings.depth)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 256))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the cross-entropy in nats per byte."""
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        x = self.embedding(rows[:, :-1]) + self.positions
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), rows[:, 1:].flatten())

    def training_step(self, batch: Tensor) -> Tensor:
        """Return the loss."""
        return self.forward(batch)

    def train_dataloader(self) -> Iterator[Tensor]:
        """Yield this rank's batches."""
        rows = sequences()[0]
        size, num_ranks = self.settings.batch_size, self.trainer.world_size
        batches = rows[: len(rows) // (size * num_ranks) * size * num_ranks].split(size)
        while True:
            yield from batches[self.global_rank :: num_ranks]

    def configure_optimizers(self) -> Any:
        """Return AdamW. The learning rate is constant after the warm-up, so that runs of any length compare."""
        optimizer = torch.optim.AdamW(self.parameters(), self.settings.lr, (0.9, 0.95), fused=True)
        rise = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: min(1, (k + 1) / WARM_UP))
        return [optimizer], [{"scheduler": rise, "interval": "step"}]

    @torch.no_grad()
    def validation_loss(self, weights: Tensor) -> float:
        """Load flat weights, and return their loss on the validation sequences."""
        nn.utils.vector_to_parameters(weights, self.parameters())
        return float(torch.stack([self(rows) for rows in sequences()[1].split(32)]).mean())
