"""Batch statistics for the weights after an outer step, which no training batch has seen."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Generator, Mapping
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_sgd._run.observer import observe
from lightning_sgd._tensors.batches import clone_batch, tensors_in
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.batch_norms import (
    batch_norms,
    estimate_statistics,
    is_frozen,
    statistics_of,
)
from lightning_sgd.callbacks._monitoring.extra_batches import (
    can_draw,
    obstacle_to_extra_batches,
    spread_batches,
)
from lightning_sgd.strategies._averaging.observer import Observer

NUM_BATCHES = 32
"""More than the 19 whose mean is as precise as running statistics with torch's momentum of 0.1."""

MAX_KEPT_BYTES = 2**25
"""Size of the latest batches that are kept from a stream, unless a single one is larger."""


class FreshStatistics(Observer):
    """Estimates this rank's batch statistics by extra forward passes, which leave no trace in training.

    Args:
        is_averaged: Whether the ranks average their estimates, and so can divide the batches among them.
    """

    def __init__(self, trainer: Trainer, *, is_averaged: bool) -> None:
        self._trainer = trainer
        self._num_batches = NUM_BATCHES if is_averaged else NUM_BATCHES * trainer.world_size
        self._kept: deque[Any] = deque()
        self._can_estimate = False
        self._frozen: list[str] | None = None  # as of the last batch, if this run has had one
        self._preprocessing: set[str] = set()  # shared with the observer
        self._values: dict[str, Tensor] = {}
        self._weights_hash: int | None = None  # of the weights to which the values belong

    def attach(self) -> None:
        """Observe the batches from now on, or warn if ``training_step`` cannot be called again."""
        trainer = self._trainer
        module = trainer.lightning_module
        obstacle = obstacle_to_extra_batches(trainer, module, None, can_keep=True)
        self._can_estimate = obstacle is None
        if obstacle is None:
            self._preprocessing = observe(trainer, self._preprocessing).preprocessing
        elif not all(map(is_frozen, batch_norms(module).values())):
            _warn(
                "`training_step` optimizes manually or advances an iterator, so it cannot be repeated"
            )

    def note_batch(self, batch: Any) -> None:
        """Note which layers this batch updates, and keep a copy if the loader cannot be read a second time."""
        if not self._can_estimate:
            return
        norms = batch_norms(self._trainer.lightning_module)
        self._frozen = [name for name, norm in norms.items() if is_frozen(norm)]
        if can_draw(self._trainer.train_dataloader) or len(self._frozen) == len(norms):
            return
        size = sum(x.numel() * x.itemsize for x in tensors_in(batch).values())
        wanted = math.ceil(self._num_batches / self._trainer.world_size)
        while self._kept and len(self._kept) >= min(wanted, MAX_KEPT_BYTES // max(size, 1)):
            self._kept.popleft()
        self._kept.append(clone_batch(batch))

    def estimate(self, weights_hash: int) -> dict[Tensor, Tensor]:
        """Return new values of all running means and variances, for the module's weights; a collective.

        Args:
            weights_hash: Identifies these weights, so that a validation and its checkpoint share one estimate.
        """
        # Until its first batch, a resumed run has the estimate of its checkpoint.
        if self._frozen is not None and weights_hash != self._weights_hash:
            self._values = self._measure(self._frozen)
            self._weights_hash = weights_hash if self._values else None
        buffers = statistics_of(self._trainer.lightning_module)
        return {x: self._values.get(name, x).to(x, copy=True) for name, x in buffers.items()}

    def _measure(self, frozen: list[str]) -> dict[str, Tensor]:
        if not batch_norms(self._trainer.lightning_module, frozen):
            return {}
        try:
            return estimate_statistics(self._trainer, self._batches(), frozen)
        except Exception as error:  # of user code, which must not cost the checkpoint
            _warn(f"`training_step` failed in an extra pass without gradients ({error!r})")
            return {}

    def _batches(self) -> Generator[Any, None, None]:
        trainer = self._trainer
        loader = trainer.train_dataloader
        if isinstance(loader, DataLoader) and can_draw(loader):
            yield from spread_batches(trainer, loader, self._num_batches)
            return
        # Equally many on all ranks, since a forward pass may communicate.
        (negative_count,) = reduce_max(trainer, [-len(self._kept)])
        fewest_batches = -int(negative_count)
        yield from map(clone_batch, list(self._kept)[-fewest_batches:])

    def release(self) -> None:
        """Free the kept batches."""
        self._kept.clear()

    def own_state(self) -> dict[str, Any]:
        """Return the latest estimate, and the hooks that extra batches must pass."""
        saved = {"values": self._values, "preprocessing": sorted(self._preprocessing)}
        return {"batch_statistics": saved}

    def load_own_state(self, state: Mapping[str, Any]) -> None:
        if (saved := state.get("batch_statistics")) is not None:
            self._values = dict(saved["values"])
            self._preprocessing.update(saved["preprocessing"])


def _warn(reason: str) -> None:
    rank_zero_warn(
        f"The batch statistics may not fit the weights after an outer step, and cannot be estimated anew: {reason}. "
        "Call `torch.optim.swa_utils.update_bn(loader, network)` before you use the model."
    )
