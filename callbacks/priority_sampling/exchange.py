"""Bring the scores of several batches from all ranks to the CPU at once."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_sgd._capture.batch_rows import UNKNOWN, BatchRows
from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.distributed import gather
from lightning_sgd.sampling.draw import Draw


@dataclass(slots=True)
class ScoredBatch:
    """What a training step measured.

    Attributes:
        rows: The samples of the rows of this rank.
        labels_are_comparable: Whether a label that differs from the sample's last one is suspicious.
        scores: One for each drawn sample: of this rank at first, of all ranks after :func:`exchange`.
        token_losses: Losses per token, like ``scores``.
        labels: One for each row of this rank.
    """

    draw: Draw
    rows: BatchRows
    labels_are_comparable: bool
    scores: Tensor
    token_losses: Tensor | None
    labels: Tensor | None

    def clone_tensors(self) -> None:
        """Outlast the step: a loader or a CUDA graph may reuse the memory of its tensors."""
        self.scores = self.scores.clone()
        self.token_losses = None if self.token_losses is None else self.token_losses.clone()
        self.labels = None if self.labels is None else self.labels.clone()


def exchange(batches: Sequence[ScoredBatch], num_ranks: int) -> None:
    """Gather scores and losses per token in one collective, and copy them and the labels in one transfer; in place."""
    if num_ranks > 1:
        parts = []
        for batch in batches:
            # Always both: a rank that skipped its step cannot know whether the others saw tokens.
            losses = batch.token_losses
            parts += [
                batch.scores,
                torch.full_like(batch.scores, UNKNOWN) if losses is None else losses,
            ]
        gathered = iter(gather(torch.cat(parts), num_ranks).split([len(part) for part in parts], 1))
        for batch in batches:
            batch.scores = next(gathered).flatten()
            batch.token_losses = next(gathered).flatten()
    given = [each for batch in batches for each in (batch.scores, batch.token_losses, batch.labels)]
    copies = iter(to_host([each for each in given if each is not None]))
    for batch in batches:
        batch.scores = next(copies)
        batch.token_losses = None if batch.token_losses is None else next(copies)
        batch.labels = None if batch.labels is None else next(copies)
