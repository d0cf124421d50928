"""How the weights of a round become their mean over the replicas: exactly, or as quantized displacements."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks, to_host, upload
from lightning_sgd.functional.distributed.error_feedback import ErrorFeedback, Places
from lightning_sgd.functional.distributed.flat_buffers import (
    BLOCK,
    FlatBuffers,
    aligned_starts,
    runs,
    subtract,
)
from lightning_sgd.functional.distributed.kept_zeros import kept_zeros, mark_, mark_unmoved_, marks
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer
from lightning_sgd.functional.distributed.quantization import WireFormat, in_chunks, is_far
from lightning_sgd.strategies._averaging.round_settings import Peers, RoundSettings
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._guards.few_bits_check import FewBitsCheck
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


@dataclass
class ExactMean:
    """The mean of the replicas' weights.

    Attributes:
        is_offset: Whether the origin takes it as it is, also where parameters of 16 bits began at rounded weights.
    """

    flat: FlatBuffers
    is_offset: bool = False

    def read(self) -> FlatBuffers:
        """Return the mean, which the caller may overwrite if it does not read it again."""
        return self.flat

    def write(self, out: FlatBuffers) -> None:
        """Write the mean into other buffers, which may be the origin."""
        out.copy_(self.flat)


@dataclass(kw_only=True)
class PackedMean:
    """The same, as a packed displacement. The origin must not change before it is read.

    Attributes:
        tensors: The parameters, or their fragments.
        scratch: Buffers that it may overwrite; ``None`` if it must allocate some.
        padded: For each buffer the blocks whose zeros stay, unless a replica has moved one in their block.
        messages: The packed blocks of each buffer, once they have arrived.
    """

    wire: WireFormat
    origin: FlatBuffers
    tensors: list[Tensor]
    scratch: FlatBuffers | None
    padded: list[list[slice]]
    is_finite: bool
    is_offset: bool
    messages: list[Tensor] = field(default_factory=list)

    def read(self) -> FlatBuffers:
        """Decode the mean."""
        out = self.scratch or self.origin.clone()
        self.write(out)
        out.tensors = self.tensors  # in which the check looks for the source of a NaN
        if self.is_offset:
            self.offset_(out, -1)
        return out

    def write(self, out: FlatBuffers) -> None:
        """Add the decoded displacement to the origin."""
        buffers = zip(self.messages, self.origin.blocks, out.blocks, self.padded, strict=True)
        for message, origin, blocks, padded in buffers:
            zeros = [kept_zeros(message[rows], origin[rows]) for rows in padded]
            in_chunks(self.wire.apply, message, origin, blocks)
            for rows, is_kept in zip(padded, zeros, strict=True):
                blocks[rows].masked_fill_(is_kept, 0)
        out.clear_padding()

    def offset_(self, flat: FlatBuffers, sign: int) -> None:
        """Add what parameters of 16 bits lack of the origin. Sent in few bits, it would drown small displacements."""
        places = self.origin.views, flat.views
        for dtype, run in runs(self.tensors, *places, alignment=flat.alignment):
            for begin, weights in chunks(*run) if dtype.itemsize < 4 else ():
                weights.add_(subtract(begin, begin.to(dtype), is_finite=self.is_finite), alpha=sign)


Mean = ExactMean | PackedMean


class Codec(ABC):
    """Turns the packed weights of a fragment into their mean.

    Args:
        is_delayed: Whether training continues before the mean is used.
        keeps_weights: Whether the packed weights must stay as they are.

    Attributes:
        alignment: That of the buffers of the weights and of the origin.
        feedback: The rounding errors of each fragment, if there are any.
    """

    alignment: int | None = None
    feedback: Sequence[ErrorFeedback] = ()

    def __init__(
        self,
        replica: OptimizerParameters,
        settings: RoundSettings,
        *,
        is_delayed: bool = False,
        keeps_weights: bool = False,
    ) -> None:
        self._replica = replica
        self._settings = settings
        self._is_delayed = is_delayed
        self._keeps_weights = keeps_weights

    @abstractmethod
    def start(self, weights: FlatBuffers, fragment: int, *, is_finite: bool) -> Pending[Mean]:
        """Start the exchange; all ranks call this together."""

    def follow(self, tensors: list[Tensor]) -> None:  # noqa: B027  # an optional hook
        """Expect other parameters from now on."""

    def relayout(self, fragment: int, before: Places) -> None:  # noqa: B027  # an optional hook
        """Move the state of a fragment to the present places of the origin; a collective in the replica."""


class Exact(Codec):
    """Sends the weights themselves, and needs no origin."""

    def start(self, weights: FlatBuffers, fragment: int, *, is_finite: bool) -> Pending[Mean]:
        peers = self._settings.peers
        step = self._replica.num_steps
        if self._keeps_weights:
            weights = weights.clone()
        if peers is not None and self._is_delayed:
            return peers.start_mean(weights, step).then(ExactMean)
        if peers is not None:
            peers.all_reduce_mean(weights, Purpose.ROUND, step)
        return Pending(result=ExactMean(weights))


class Quantized(Codec):
    """Sends the displacement from the origin in a wire format, with error feedback.

    If the displacement of a replica is far larger than its weights, or not finite, the weights are averaged exactly.
    That is impossible in a delayed round that does not keep them.
    """

    def __init__(
        self,
        replica: OptimizerParameters,
        settings: RoundSettings,
        wire: WireFormat,
        origin: OuterOptimizer,
        **timing: bool,
    ) -> None:
        super().__init__(replica, settings, **timing)
        assert settings.peers is not None
        self.alignment = wire.alignment
        part = settings.peers.slices.part
        self.feedback = [ErrorFeedback(wire, part) for _ in range(settings.num_fragments)]
        self._peers: Peers = settings.peers
        self._wire = wire
        self._origin = origin
        self._can_fall_back = self._keeps_weights or not self._is_delayed
        self._padded = set(settings.padded if wire.is_rotated else ())
        self._check: FewBitsCheck | None = None
        if wire.is_rotated and settings.module is not None:
            self._check = FewBitsCheck(settings.module, str(settings.compression))

    def follow(self, tensors: list[Tensor]) -> None:
        if self._check is not None:
            self._check.follow(tensors)

    def relayout(self, fragment: int, before: Places) -> None:
        join = partial(self._peers.slices.join, purpose=Purpose.STATE, step=self._replica.num_steps)
        after = self._origin.places(fragment)
        self.feedback[fragment].relayout(before, after, self._peers.rank, join)

    def start(self, weights: FlatBuffers, fragment: int, *, is_finite: bool) -> Pending[Mean]:
        feedback = self.feedback[fragment]
        if feedback.alignment != self.alignment:  # in a checkpoint of another format
            self.relayout(fragment, self._origin.places(fragment))
        mean = PackedMean(
            wire=self._wire,
            origin=self._origin.flats[fragment],
            tensors=weights.tensors,
            scratch=None if self._is_delayed else weights,
            padded=self._padded_blocks(fragment),
            is_finite=is_finite,
            is_offset=self._wire.is_rotated and any(x.itemsize < 4 for x in weights.tensors),
        )
        samples = []
        if self._check is not None and fragment == 0:  # which has a part of every parameter
            lr = self._replica.optimizer.param_groups[0].get("lr")
            samples = self._check.sample(weights, mean.origin, lr)
        sent = weights
        if mean.is_offset:
            sent = weights.clone() if self._keeps_weights else weights
            mean.offset_(sent, 1)
        pending = [self._send(feedback, index, sent, mean) for index in range(len(sent.buffers))]
        own = weights if self._can_fall_back else None
        step = self._replica.num_steps
        return Pending(partial(self._receive, feedback, pending, mean, own, samples, step))

    def _padded_blocks(self, fragment: int) -> list[list[slice]]:
        if not self._padded:
            return [[] for _ in self._origin.flats[fragment].buffers]
        blocks = []
        for sizes in self._origin.places(fragment):
            starts = [start // BLOCK for start in aligned_starts(sizes.values(), BLOCK)]
            places = zip(sizes, pairwise(starts), strict=True)
            blocks.append([slice(*ends) for param, ends in places if param in self._padded])
        return blocks

    def _send(
        self, feedback: ErrorFeedback, index: int, sent: FlatBuffers, mean: PackedMean
    ) -> Pending[Tensor]:
        """Encode this rank's slice of one buffer, and start its all-reduce."""
        peers = self._peers
        weights = sent.blocks[index]
        origin = mean.origin.blocks[index]
        is_finite = mean.is_finite
        flag = None
        if self._can_fall_back:
            # Not this rank's blocks, which may hold only a bias that happens to shrink.
            now, begin = (x.equal_part(index, *feedback.part) for x in (sent, mean.origin))
            flag = is_far(now, begin, is_finite=is_finite)
        message = feedback.encode(
            index, weights, origin, peers.num_ranks, is_finite=is_finite, flag=flag
        )
        mine = feedback.slice_of(len(weights))
        for rows in mean.padded[index]:
            own = slice(max(rows.start, mine.start), min(rows.stop, mine.stop))
            if own.start < own.stop:
                packed = message.flatten(0, 1)[own.start - mine.start : own.stop - mine.start]
                mark_unmoved_(packed, weights[own], origin[own])
        has_marks = bool(mean.padded[index])
        combine = partial(_combine, feedback, index, weights.dtype, has_marks=has_marks)
        return peers.start_packed(message, combine, Purpose.ROUND, self._replica.num_steps)

    def _receive(
        self,
        feedback: ErrorFeedback,
        pending: list[Pending[Tensor]],
        mean: PackedMean,
        weights: FlatBuffers | None,
        samples: list[Tensor],
        step: int,
    ) -> Mean:
        """Join the slices of the mean, and check it with one synchronization."""
        peers = self._peers
        for blocks, each in zip(mean.origin.blocks, pending, strict=True):
            mine = feedback.slice_of(len(blocks))
            part = each.get().flatten(0, 1)[: mine.stop - mine.start]
            whole = peers.slices.join(upload(part.flatten(), blocks.device), Purpose.ROUND, step)
            mean.messages.append(whole.view(-1, self._wire.block_bytes))
        count = len(pending)
        found = to_host([*map(self._wire.probe, mean.messages), *samples])
        if self._check is not None and samples:
            self._check.judge(*found[count:])
        has_failed = not all(x.isfinite() for x in found[:count])
        if weights is None:
            if has_failed and isinstance(peers, FiniteMeans):
                peers.check(mean.read(), Purpose.ROUND, step)
            return mean
        if self._settings.shards is not None:  # which must fall back together
            (has_failed,) = self._settings.shards.anywhere([has_failed], step)
        if not has_failed:
            return mean
        feedback.residuals = {}
        return self._average_exactly(weights, step)

    def _average_exactly(self, weights: FlatBuffers, step: int) -> ExactMean:
        dense = weights.dense_scratch()
        if self._keeps_weights:
            dense = dense.clone()
            dense.pack(weights.views)
        else:
            dense.pack()  # without the offset
        self._peers.all_reduce_mean(dense, Purpose.ROUND, step)
        return ExactMean(dense, is_offset=True)


def _combine(
    feedback: ErrorFeedback, index: int, dtype: torch.dtype, rows: Tensor, *, has_marks: bool
) -> Tensor:
    mean = feedback.combine(index, dtype, rows)
    return mark_(mean, marks(rows).all(dim=0)) if has_marks else mean
