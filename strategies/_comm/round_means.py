"""The mean of the replicas' weights in a round: exact, or from quantized displacements."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks, to_host, upload
from lightning_sgd.functional.distributed.flat_buffers import HEADER, FlatBuffers, subtract
from lightning_sgd.functional.distributed.quantization import BLOCK, WireFormat
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.replica_groups import PendingPacked, Slices


class Peers(Protocol):
    """Connects one rank of each replica."""

    num_ranks: int
    means_are_finite: bool

    def all_reduce_mean(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers by their mean over the replicas."""


class PackedPeers(Peers, Protocol):
    """Peers that also exchange quantized blocks, as :class:`Counterparts` describes it."""

    slices: Slices

    def start_packed(
        self, packed: Tensor, combine: Callable[[Tensor], Tensor], purpose: Purpose, step: int
    ) -> PendingPacked:
        """Start an all-reduce of bytes."""

    def wait_packed(self, pending: PendingPacked) -> Tensor:
        """Wait for its result."""


class Mean:
    """The mean of one exchange, in flat buffers.

    Args:
        receive: Waits for the exchange; ``None`` if it has ended.
    """

    def __init__(self, flat: FlatBuffers, receive: Callable[[], None] | None = None) -> None:
        self._flat, self._receive = flat, receive
        self.has_arrived = receive is None

    def wait(self) -> None:
        """Wait for the exchange, unless that has been tried."""
        receive, self._receive = self._receive, None
        if receive is not None:
            receive()
            self.has_arrived = True

    def read(self) -> FlatBuffers:
        """Return the mean, which the caller may overwrite if it does not read it again."""
        return self._flat

    def write(self, out: FlatBuffers) -> None:
        """Write the mean into buffers of the same layout, which may be the origin."""
        for into, mean in zip(out.buffers, self._flat.buffers, strict=True):
            into.copy_(mean)


class PackedMean(Mean):
    """A mean that stays a packed displacement from the origin until it is read.

    Args:
        keeps: Whether reading must leave ``flat`` as it is.
    """

    def __init__(
        self,
        exchange: CompressedExchange,
        flat: FlatBuffers,
        origin: FlatBuffers,
        pending: Sequence[PendingPacked],
        keeps: bool,
    ) -> None:
        super().__init__(flat, partial(self._collect, exchange.peers, pending))
        self._wire, self._origin, self._keeps = exchange.wire, origin, keeps
        self._packed: list[Tensor] = []

    def _collect(self, peers: PackedPeers, pending: Sequence[PendingPacked]) -> None:
        for buffer, each in zip(self._flat.buffers, pending, strict=True):
            packed = peers.wait_packed(each).flatten(0, 1)[: peers.slices.length(buffer) // BLOCK]
            whole = peers.slices.join(
                upload(packed.flatten(), buffer.device), each.purpose, each.step
            )
            self._packed.append(whole.view(-1, packed.shape[1]))
        if isinstance(peers, FiniteMeans) and not all(
            x.isfinite() for x in to_host(list(map(self._wire.probe, self._packed)))
        ):
            peers.check(self.read(), Purpose.ROUND, pending[0].step)

    def read(self) -> FlatBuffers:
        """Decode the mean."""
        out = self._flat.clone() if self._keeps else self._flat
        self.write(out)
        return out

    def write(self, out: FlatBuffers) -> None:
        """Add the decoded displacement to the origin."""
        for into, begin, packed in zip(
            out.buffers, self._origin.buffers, self._packed, strict=True
        ):
            self._wire.add(begin[HEADER:], packed, out=into[HEADER:])


class ExactExchange:
    """Averages one fragment of the weights, round after round.

    Args:
        is_async: Whether :meth:`start` may return before the mean has arrived.
    """

    def __init__(self, peers: Peers, is_async: bool) -> None:
        self.peers, self.is_async = peers, is_async
        self.residuals: dict[str, Tensor] = {}

    def start(
        self,
        flat: FlatBuffers,
        origin: FlatBuffers | None,
        step: int,
        *,
        keeps: bool,
        is_finite: bool,
    ) -> Mean:
        """Start averaging packed weights; neither they nor the origin may change until the mean is read.

        Args:
            origin: The same weights at the start of the round, identical in all replicas.
            keeps: Whether the mean must not take the place of the weights.
            is_finite: Whether the origin is known to have no infinite entry.
        """
        flat, peers = flat.clone() if keeps else flat, self.peers
        if not self.is_async:
            peers.all_reduce_mean(flat, Purpose.ROUND, step)
            return Mean(flat)
        assert isinstance(peers, Collectives)
        return Mean(flat, partial(peers.wait_mean, peers.all_reduce_mean_async(flat, step)))


class CompressedExchange:
    """Sends the displacement from the origin in quantized blocks, with error feedback in both directions.

    Each rank quantizes its displacement. Rank i averages the i-th parts of all ranks in float32 or better, and
    quantizes the result. Every rank decodes the same bytes, so replicas agree bitwise.

    Attributes:
        residuals: Rounding errors by direction and index of the buffer, such as ``sent 0``.
    """

    def __init__(self, peers: PackedPeers, wire: WireFormat) -> None:
        self.peers, self.wire = peers, wire
        self.residuals: dict[str, Tensor] = {}

    def start(
        self,
        flat: FlatBuffers,
        origin: FlatBuffers | None,
        step: int,
        *,
        keeps: bool,
        is_finite: bool,
    ) -> Mean:
        """Quantize the displacement, and start averaging it, as :meth:`ExactExchange.start` describes."""
        assert origin is not None
        peers, take, pending = self.peers, self.peers.slices.take, []
        for index, (buffer, begin) in enumerate(zip(flat.buffers, origin.buffers, strict=True)):
            per_rank = -(-peers.slices.length(buffer) // (peers.num_ranks * BLOCK))
            residual = self._residual(
                f"sent {index}", peers.num_ranks * per_rank, buffer, buffer.dtype
            )
            mine = take(buffer)
            for now, then, error in chunks(mine, take(begin), residual.view(-1)[: len(mine)]):
                error.add_(subtract(now, then, is_finite=is_finite))
            packed = self.wire.pack_(residual).unflatten(0, (peers.num_ranks, per_rank))
            combine = partial(self._combine, f"returned {index}", buffer.dtype)
            pending.append(peers.start_packed(packed, combine, Purpose.ROUND, step))
        return PackedMean(self, flat, origin, pending, keeps)

    def _combine(self, key: str, dtype: torch.dtype, received: Tensor) -> Tensor:
        return self.wire.pack_mean_(
            self._residual(key, received.shape[1], received, dtype), received
        )

    def _residual(self, key: str, num_blocks: int, like: Tensor, dtype: torch.dtype) -> Tensor:
        residual = self.residuals.get(key)
        if residual is None or len(residual) != num_blocks:
            residual = like.new_zeros(num_blocks, BLOCK, dtype=dtype)
        # Checkpoints are loaded onto the CPU.
        residual = self.residuals[key] = residual.to(like.device, dtype)
        return residual
