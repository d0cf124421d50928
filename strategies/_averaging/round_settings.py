"""What all rounds of a rank have in common, such as their link to the other replicas."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor, nn

from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.functional.distributed.outer_optimizer import MakeOptimizer
from lightning_sgd.functional.distributed.quantization import Compression
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._comm.replica_groups import Slices


class Peers(Protocol):
    """The link between one rank of each replica. It owns tags, timeouts and the count of the traffic.

    :class:`Counterparts` describes the members. The link of Elastic Local SGD has no exchanges in the background.
    """

    rank: int
    num_ranks: int
    slices: Slices
    means_are_finite: bool

    def all_reduce_mean(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers by their mean over the replicas."""

    def start_mean(self, flat: FlatBuffers, step: int) -> Pending[FlatBuffers]:
        """Start the same in the background."""

    def start_packed(
        self, packed: Tensor, combine: Callable[[Tensor], Tensor], purpose: Purpose, step: int
    ) -> Pending[Tensor]:
        """Start an all-reduce of bytes: rank i combines the i-th rows of all ranks, and sends the result to all."""


@dataclass(frozen=True, kw_only=True)
class RoundSettings:
    """The arguments of a round.

    Attributes:
        peers: Connects the replicas; ``None`` for a single one, whose model is the mean.
        shards: Connects the ranks of this replica, if it is sharded.
        make_outer: Builds the outer optimizer; ``None`` for an average.
        is_elastic: Whether peers are connected only in a round, and need the origin to recover.
        module: Names the parameters in warnings; ``None`` on ranks that give none.
        padded: The embeddings with a padding row, whose zeros a round of few bits keeps.
    """

    peers: Peers | None = None
    shards: Collectives | None = None
    make_outer: MakeOptimizer | None = None
    num_fragments: int = 1
    compression: Compression | None = None
    is_elastic: bool = False
    module: nn.Module | None = None
    padded: Sequence[Tensor] = ()
