"""When the shards of a gradient leave during the backward pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lightning_sgd.strategies._base.replica import GradientReplica
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies.byzantine.bucket_scatter import (
    BucketScatter,
)


class OverlappedAggregation:
    """Lets a :class:`BucketScatter` watch the last backward pass of each optimizer step.

    Args:
        is_wanted: Whether anything leaves early. Shards consist of the same columns in any case.
    """

    def __init__(self, exchange: AllToAll, *, is_wanted: bool) -> None:
        self.exchange, self.is_wanted = exchange, is_wanted
        self._buckets: BucketScatter | None = None
        self.is_stepping = False

    @contextmanager
    def step(self) -> Iterator[None]:
        """Mark an optimizer step, whose closure makes the last backward pass of those that are accumulated."""
        self.is_stepping = True
        try:
            yield
        finally:
            self.is_stepping = False
            if self._buckets is not None:
                self._buckets.unhook()

    def buckets_of(self, replica: GradientReplica) -> BucketScatter | None:
        """Return the buckets of the parameters that the optimizer has now; ``None`` without overlap."""
        gradients = replica.current()
        if self._buckets is not None and self._buckets.gradients is not gradients:
            self._buckets.discard()
            self._buckets = None
        if self._buckets is None and self.is_wanted and gradients.num_buckets > 1:
            self._buckets = BucketScatter(replica, self.exchange)
        return self._buckets
