"""The mean of the replicas' weights in a round: exact, or from quantized displacements."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, difference
from lightning_sgd.functional.distributed.quantization import (
    BLOCK,
    Compression,
    _unpack_into_,
    add_unpacked_,
    pack_with_feedback_,
)
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.in_flight import PendingMean
from lightning_sgd.strategies._comm.replica_groups import PendingPacked, Slices


class Peers(Protocol):
    """Connects one rank of each replica."""

    num_ranks: int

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


class ExactMean:
    """Averages one fragment of the weights, round after round."""

    def __init__(self, peers: Peers) -> None:
        self.peers = peers
        self._pending: PendingMean | None = None

    def compute(self, flat: FlatBuffers, origin: Sequence[Tensor], step: int) -> None:
        """Replace packed weights by their mean.

        Args:
            origin: The same weights at the start of the round, identical in all replicas.
        """
        self.peers.all_reduce_mean(flat, Purpose.ROUND, step)

    def start(self, flat: FlatBuffers, origin: Sequence[Tensor], step: int) -> None:
        """Start :meth:`compute`; neither argument may change before :meth:`finish`."""
        assert isinstance(self.peers, Collectives)
        self._pending = self.peers.all_reduce_mean_async(flat, step)

    def finish(self) -> None:
        """Wait for the mean."""
        pending, self._pending = self._pending, None
        assert pending is not None
        assert isinstance(self.peers, Collectives)
        self.peers.wait_mean(pending)

    def reset(self) -> None:
        """Forget earlier rounds, because the parameters have changed."""

    def state_dict(self) -> dict[str, Any]:
        """Return what this rank carries from round to round."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""


class CompressedMean(ExactMean):
    """Sends the displacement from the origin in quantized blocks, with error feedback in both directions.

    Each rank quantizes its displacement. Rank i averages the i-th parts of all ranks in float32 or better, and
    quantizes the result. Every rank decodes the same bytes, so replicas agree bitwise.
    """

    peers: PackedPeers

    def __init__(self, peers: PackedPeers, compression: Compression) -> None:
        super().__init__(peers)
        self.compression = compression
        # Rounding errors by direction and index of the buffer, such as "sent 0".
        self._residuals: dict[str, Tensor] = {}
        self._round: tuple[FlatBuffers, Sequence[Tensor], list[PendingPacked]] | None = None

    def compute(self, flat: FlatBuffers, origin: Sequence[Tensor], step: int) -> None:
        """Replace packed weights by the origin plus the mean displacement."""
        self.start(flat, origin, step)
        self.finish()

    @torch.no_grad()
    def start(self, flat: FlatBuffers, origin: Sequence[Tensor], step: int) -> None:
        """Quantize the displacement, and start averaging it."""
        for view, begin in zip(flat.views, origin, strict=True):
            for now, then in chunks(view, begin):
                now.copy_(difference(now, then))
        peers, pending = self.peers, []
        for index, buffer in enumerate(flat.buffers):
            per_rank = -(-peers.slices.length(buffer) // (peers.num_ranks * BLOCK))
            residual = self._residual(
                f"sent {index}", peers.num_ranks * per_rank, buffer, buffer.dtype
            )
            displacement = peers.slices.take(buffer)
            residual.view(-1)[: len(displacement)] += displacement
            packed = pack_with_feedback_(residual, self.compression).unflatten(
                0, (peers.num_ranks, per_rank)
            )
            combine = partial(self._combine, f"returned {index}", buffer.dtype)
            pending.append(peers.start_packed(packed, combine, Purpose.ROUND, step))
        self._round = flat, origin, pending

    def _combine(self, key: str, dtype: torch.dtype, received: Tensor) -> Tensor:
        residual = self._residual(key, received.shape[1], received, dtype)
        for packed in received:
            add_unpacked_(residual, packed, self.compression, 1 / len(received))
        return pack_with_feedback_(residual, self.compression)

    @torch.no_grad()
    def finish(self) -> None:
        """Wait for the mean displacement, and add the origin to it."""
        assert self._round is not None
        (flat, origin, pending), self._round = self._round, None
        slices = self.peers.slices
        for buffer, each in zip(flat.buffers, pending, strict=True):
            packed = self.peers.wait_packed(each).flatten(0, 1).to(buffer.device)
            is_whole = slices.ranks is None
            mean = slices.take(buffer) if is_whole else buffer.new_empty(slices.length(buffer))
            _unpack_into_(mean, packed, self.compression)
            if not is_whole:
                slices.put(mean, buffer, each.purpose, each.step)
        if flat.views:
            torch._foreach_add_(flat.views, list(origin))
        if pending and isinstance(self.peers, FiniteMeans):
            self.peers.check(flat, Purpose.ROUND, pending[0].step)

    def _residual(self, key: str, num_blocks: int, like: Tensor, dtype: torch.dtype) -> Tensor:
        residual = self._residuals.get(key)
        if residual is None or len(residual) != num_blocks:
            residual = like.new_zeros(num_blocks, BLOCK, dtype=dtype)
        self._residuals[key] = residual.to(
            like.device, dtype
        )  # checkpoints are loaded onto the CPU
        return self._residuals[key]

    def reset(self) -> None:
        """Drop the rounding errors of the last round, whose blocks no longer match the parameters."""
        self._residuals = {}

    def state_dict(self) -> dict[str, Any]:
        return dict(self._residuals)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._residuals = {key: residual.clone() for key, residual in state.items()}
