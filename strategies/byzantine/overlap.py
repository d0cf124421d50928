"""When the shards of a gradient leave during the backward pass."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd.strategies._base.gradient_aggregation import GradientAggregationStrategy
from lightning_sgd.strategies._base.replica import GradientReplica
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies.byzantine.bucket_scatter import (
    PIECE,
    BucketScatter,
    Prepare,
    count_buckets,
)


class OverlappedAggregation(GradientAggregationStrategy, ABC):
    """Lets a :class:`BucketScatter` watch the last backward pass of each optimizer step.

    Attributes:
        overlap: Whether it does; ``None`` for on several hosts only. Shards consist of the same columns in any case.
    """

    overlap: bool | None
    _buckets: BucketScatter | None = None
    _is_stepping = False

    @abstractmethod
    def prepare_early(self, replica: GradientReplica) -> Prepare | None:
        """Return what unscales and prepares one bucket; ``None`` if this rank needs its whole gradient for that."""

    def count_buckets(self, shard_size: int) -> int:
        """Return the number of buckets, the same on all ranks: one where nothing can leave early."""
        return count_buckets(shard_size) if self._can_overlap else 1

    @property
    def _can_overlap(self) -> bool:
        if self.exchange is None or self.num_shards == 1:
            return False
        # NCCL has no tags, and may deadlock if ranks start messages and other collectives in different orders.
        is_gloo = dist.get_backend(self.exchange.group) == "gloo" and self.root_device.type == "cpu"
        # With manual optimization nobody knows which backward pass is the last, nor for which optimizer.
        return is_gloo and self.workers == "rank" and self._module.automatic_optimization

    def on_train_start(self) -> None:
        """Name an overlap that cannot be had, and write the start message."""
        is_split = self._can_overlap and self.replicas[0].gradients.num_buckets > 1
        if self.overlap and self.is_global_zero and not is_split:
            warn_no_effect(
                "`overlap` has no effect: it needs several ranks on CPUs with gloo, exchange='sharded', "
                f"workers='rank', automatic optimization, and {3 * PIECE // 2} parameters per rank or more."
            )
        super().on_train_start()

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        """Take a step, whose closure makes the last backward pass of those that are accumulated."""
        self._is_stepping = True
        try:
            return super().optimizer_step(*args, **kwargs)
        finally:
            self._is_stepping = False
            if self._buckets is not None:
                self._buckets.unhook()

    def pre_backward(self, closure_loss: Tensor) -> None:
        """Begin the exchange, if an optimizer step follows this backward pass."""
        super().pre_backward(closure_loss)
        if self._is_stepping and self.exchange is not None and self._can_overlap:
            (replica,) = self.replicas
            if (buckets := self._find(replica, self.exchange)) is not None:
                buckets.watch(closure_loss, self.prepare_early(replica))

    def scatter(
        self, replica: GradientReplica, exchange: AllToAll, rows: Tensor
    ) -> tuple[Tensor, list[list[int]]]:
        """Send what has not left during the backward pass."""
        buckets = self._find(replica, exchange)
        return super().scatter(replica, exchange, rows) if buckets is None else buckets.finish(rows)

    def _find(self, replica: GradientReplica, exchange: AllToAll) -> BucketScatter | None:
        """Return the buckets of the parameters that the optimizer has now; ``None`` without overlap."""
        gradients = replica.current()
        if self._buckets is not None and self._buckets.gradients is not gradients:
            self._buckets.discard()
            self._buckets = None
        # On one host, sending is work for the cores that make the backward pass: there is no wait to hide.
        is_wanted = self.num_nodes > 1 if self.overlap is None else self.overlap
        if self._buckets is None and is_wanted and gradients.num_buckets > 1:
            self._buckets = BucketScatter(replica, exchange)
        return self._buckets

    def teardown(self) -> None:
        """Free the buffers."""
        self._buckets = None
        super().teardown()
