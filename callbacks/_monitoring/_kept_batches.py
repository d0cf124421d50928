"""Supply extra passes with batches where the loader cannot be read a second time."""

from __future__ import annotations

import math
from collections.abc import Generator
from contextlib import nullcontext
from typing import Any

from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._tensors.batches import clone_batch, tensors_in
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.replicas import common_weights, ranks_agree

MAX_BYTES = 2**25


class KeptBatches:
    """Keep the weights of one step on the host, and copies of the training batches that follow it.

    Earlier batches would not do: the weights have been fitted to them. Checkpoints hold neither.

    Attributes:
        step: Optimizer steps that led to the weights.
        num_seen: Batches since then, equal on all ranks.
        limit: How many batches fitted into 32 MB on all ranks in the last replay, if not all did.
    """

    def __init__(self) -> None:
        self.step = self.num_seen = self.num_wanted = self._num_bytes = 0
        self._batches: list[Any] = []
        self._weights: list[tuple[Tensor, Tensor]] = []
        self._last_index, self._is_used, self._is_due_soon = -1, False, False
        self.limit = math.inf

    def add(self, trainer: Trainer, batch: Any, num: int, is_due_soon: bool) -> None:
        """Keep a batch unless there are ``num``; start again after a replay, or to have recent ones for the next."""
        if self._last_index == (index := trainer.fit_loop.total_batch_idx):  # from another monitor
            return
        is_new, self._is_due_soon = is_due_soon and not self._is_due_soon, is_due_soon
        if self._is_used or not self.num_seen or (is_new and self.num_seen >= num):
            self._batches, self._weights, self._is_used = [], [], False
            self.step, self.num_seen, self._num_bytes = trainer.global_step, 0, 0
            params = [p for p in trainer.lightning_module.parameters() if p.requires_grad]
            with nullcontext() if ranks_agree(trainer) else common_weights(trainer):
                self._weights = [(p, p.detach().to("cpu", copy=True)) for p in params]
        self._last_index, self.num_seen, self.num_wanted = index, self.num_seen + 1, num
        if self.num_seen <= num:
            self._num_bytes += sum(x.numel() * x.itemsize for x in tensors_in(batch).values())
            self._batches += [clone_batch(batch)] if self._num_bytes <= MAX_BYTES else []

    def replay(self, trainer: Trainer) -> Generator[Any, None, None]:
        """Load the weights, which the caller restores, and yield equally many batches on each rank; a collective."""
        negative, num_bytes = reduce_max(trainer, [-len(self._batches), self._num_bytes])
        self._is_used, self.limit = True, -negative if num_bytes > MAX_BYTES else math.inf
        for param, weight in self._weights:
            param.data.copy_(weight)
        yield from map(clone_batch, self._batches[: -int(negative)])
