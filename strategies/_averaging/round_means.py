"""The mean of the replicas' weights and buffers in a round: exact, or from quantized displacements."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks, to_host, upload
from lightning_sgd.functional.distributed.block_layout import BLOCK, BlockLayout
from lightning_sgd.functional.distributed.flat_buffers import HEADER, FlatBuffers, runs, subtract
from lightning_sgd.functional.distributed.kept_zeros import kept_zeros, mark_, mark_unmoved_, marks
from lightning_sgd.functional.distributed.quantization import ErrorFeedback, is_far, rotate
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.replica_groups import (
    PendingPacked,
    Slices,
    buckets,
)


class Peers(Protocol):
    """Connects one rank of each replica."""

    num_ranks: int
    means_are_finite: bool

    def all_reduce_mean(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers by their mean over the replicas."""

    def reduce_rows(
        self, rows: Tensor, combine: Callable[[Tensor], Tensor], purpose: Purpose, step: int, /
    ) -> Tensor:
        """All-reduce bytes."""


class PackedPeers(Peers, Protocol):
    """Peers that also exchange quantized blocks, as :class:`Counterparts` describes it."""

    rank: int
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

    Attributes:
        is_offset: Whether :meth:`write` accounts for what parameters of 16 bits lack of the origin.
    """

    is_offset = False

    def __init__(self, flat: FlatBuffers, receive: Callable[[], None] | None = None) -> None:
        self._flat = flat
        self._receive = receive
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
    """Starts to average a displacement, whose mean stays packed until it is read; the origin must not change before.

    If the displacement of a replica is far larger than its weights, or not finite, the weights are averaged exactly.

    Args:
        origin: The weights of ``flat`` at the start of the round, identical in all replicas.
        is_delayed: Whether to let go of ``flat``, and read the mean into new buffers.
        keeps: Whether the contents of ``flat`` must stay; if not, a delayed mean cannot fall back to them.
        padded: The indices of the tensors whose zeros stay, unless a replica has moved one in their block.
        shards: The ranks of this replica if it is sharded, which must fall back together.
        on_host: Small tensors, and a function that gets them on the CPU without a further synchronization.
    """

    def __init__(
        self,
        peers: PackedPeers,
        feedback: ErrorFeedback,
        flat: FlatBuffers,
        origin: FlatBuffers,
        step: int,
        *,
        is_delayed: bool,
        is_finite: bool,
        keeps: bool,
        padded: Sequence[int],
        shards: Collectives | None,
        on_host: tuple[list[Tensor], Callable[..., None]] | None,
    ) -> None:
        self._wire = feedback.wire
        self._origin = origin
        self._tensors = flat.tensors
        self._scratch = None if is_delayed else flat
        self._is_finite = is_finite
        self.is_offset = self._wire.is_rotated and any(x.itemsize < 4 for x in flat.tensors)
        self._own = flat if keeps or not is_delayed else None
        self._feedback = feedback
        self._padded = padded
        self._shards = shards
        self._on_host = on_host or ([], lambda: None)
        if self.is_offset:
            if keeps:
                flat = flat.clone()
            self._offset(flat, 1)
        self._layouts = [
            BlockLayout(x, self._wire.alignment, peers.slices.part) for x in flat.sizes
        ]
        pending = []
        for i, (now, begin) in enumerate(zip(flat.buffers, origin.buffers, strict=True)):
            flag = None
            if self._own:
                flag = is_far(peers.slices.take(now), peers.slices.take(begin), is_finite=is_finite)
            packed = feedback.pack(
                i,
                now[HEADER:],
                begin[HEADER:],
                self._layouts[i],
                peers.num_ranks,
                is_finite=is_finite,
                flag=flag,
            )
            for j, start in self._padded_places(i, self._layouts[i]):
                mark_unmoved_(packed.flatten(0, 1), start, flat.views[j], origin.views[j])
            combine = partial(_combine, feedback, i, now.dtype, has_marks=bool(padded))
            pending.append(peers.start_packed(packed, combine, Purpose.ROUND, step))
        super().__init__(origin, partial(self._collect, peers, pending, step))
        self._packed: list[Tensor] = []

    def _padded_places(self, buffer: int, layout: BlockLayout) -> list[tuple[int, int]]:
        """Return the index of each padded tensor in a buffer, and where it begins in the blocks."""
        places = zip(self._origin.members[buffer], layout.starts, strict=True)
        return [(index, start) for index, start in places if index in self._padded]

    def _offset(self, flat: FlatBuffers, sign: int) -> None:
        """Add what parameters of 16 bits lack of the origin. Sent in few bits, it would drown small displacements."""
        for dtype, run in runs(self._tensors, self._origin.views, flat.views):
            for begin, weights in chunks(*run) if dtype.itemsize < 4 else ():
                weights.add_(
                    subtract(begin, begin.to(dtype), is_finite=self._is_finite), alpha=sign
                )

    def _collect(self, peers: PackedPeers, pending: list[PendingPacked], step: int) -> None:
        for buffer, layout, each in zip(self._origin.buffers, self._layouts, pending, strict=True):
            mine = peers.wait_packed(each).flatten(0, 1)[: layout.num_blocks]
            whole = peers.slices.join(upload(mine.flatten(), buffer.device), Purpose.ROUND, step)
            self._packed.append(whole.view(-1, self._wire.block_bytes))
        samples, judge = self._on_host
        count = len(self._packed)
        found = to_host([*map(self._wire.probe, self._packed), *samples])
        judge(*found[count:])
        has_failed = not all(x.isfinite() for x in found[:count])
        if self._own is None:
            if has_failed and isinstance(peers, FiniteMeans):
                peers.check(self.read(), Purpose.ROUND, step)
        elif self._shards.anywhere([has_failed], step)[0] if self._shards else has_failed:
            if self._scratch is not None:
                self._scratch.pack()  # without the offset
            self._flat = self._scratch or self._own.clone()
            self._packed = []
            self._feedback.residuals = {}
            self.is_offset = True
            peers.all_reduce_mean(self._flat, Purpose.ROUND, step)

    def read(self) -> FlatBuffers:
        """Decode the mean."""
        if not self._packed:
            return self._flat
        self.write(out := self._scratch or self._origin.clone())
        out.tensors = self._tensors  # in which the check looks for the source of a NaN
        if self.is_offset:
            self._offset(out, -1)
        return out

    def write(self, out: FlatBuffers) -> None:
        """Add the decoded displacement to the origin."""
        if not self._packed:
            super().write(out)
        for i, packed in enumerate(self._packed):
            layout = BlockLayout(out.sizes[i], self._wire.alignment)
            places = self._padded_places(i, layout)
            zeros = {j: kept_zeros(packed, start, self._origin.views[j]) for j, start in places}
            self._wire.add(
                self._origin.buffers[i][HEADER:], packed, out.buffers[i][HEADER:], layout
            )
            for j, is_kept in zeros.items():
                out.views[j].masked_fill_(is_kept, 0)


def _combine(
    feedback: ErrorFeedback, index: int, dtype: torch.dtype, rows: Tensor, *, has_marks: bool
) -> Tensor:
    mean = feedback.combine(index, dtype, rows)
    return mark_(mean, marks(rows).all(dim=0)) if has_marks else mean


def places_of(params: Sequence[Tensor], flat: FlatBuffers) -> list[dict[Tensor, int]]:
    """Return for each buffer its parameters, and the lengths of their places."""
    return [{params[i]: flat.views[i].numel() for i in each} for each in flat.members]


def forget_feedback(
    peers: PackedPeers, feedback: ErrorFeedback, places: list[dict[Tensor, int]], some: Set[Tensor]
) -> None:
    """Drop the errors of some parameters."""
    for key, errors in feedback.residuals.items():
        direction, index = key.split()
        sizes = places[int(index)]
        first = (direction == "returned") * peers.rank * errors.numel()
        starts = BlockLayout(list(sizes.values()), feedback.alignment, peers.slices.part).starts
        parts = errors.view(-1).tensor_split([max(start - first, 0) for start in starts[1:]])
        for param, part in zip(sizes, parts, strict=True):
            if param in some:
                part.zero_()


def carry_feedback(
    peers: PackedPeers,
    feedback: ErrorFeedback,
    before: list[dict[Tensor, int]],
    after: list[dict[Tensor, int]],
    step: int,
) -> None:
    """Move the errors into the format's blocks for other :func:`places_of`; a collective in the replica."""

    def turn_(blocks: Tensor) -> Tensor:
        if feedback.wire.is_rotated:
            for (some,) in chunks(blocks):
                some.copy_(rotate(some))
        return blocks

    feedback.release_row(peers.rank)
    part = peers.slices.part
    errors: dict[Tensor, Tensor] = {}
    for i, sizes in enumerate(before):
        sent = feedback.residuals.pop(f"sent {i}", None)
        if sent is None:
            continue
        own_layout = BlockLayout(list(sizes.values()), feedback.alignment, part)
        whole_layout = BlockLayout(list(sizes.values()), feedback.alignment)
        device = next(iter(sizes), sent).device
        mine = turn_(sent[: own_layout.num_blocks].to(device))
        whole = peers.slices.join(mine.flatten(), Purpose.STATE, step)
        for (tensor, size), start in zip(sizes.items(), whole_layout.starts, strict=True):
            errors[tensor] = whole[start:][:size]
    feedback.residuals = {}
    feedback.alignment = feedback.wire.alignment
    for i, sizes in enumerate(after):
        layout = BlockLayout(list(sizes.values()), feedback.alignment, part)
        places = zip(sizes, layout.starts, strict=True)
        kept = [(errors[tensor], start) for tensor, start in places if tensor in errors]
        if kept:
            feedback.residuals[f"sent {i}"] = turn_(_in_blocks(kept, layout.num_blocks))


def _in_blocks(errors: list[tuple[Tensor, int]], num_blocks: int) -> Tensor:
    """Write each error at its start, which is negative if it begins before this rank's slice."""
    like, _ = errors[0]
    blocks = like.new_zeros(num_blocks, BLOCK)
    for error, start in errors:
        into = blocks.view(-1)[max(start, 0) :]
        values = error[max(-start, 0) :]
        into[: len(values)] = values[: len(into)]
    return blocks


def packed_buckets(
    small: Sequence[Tensor], large: Sequence[Tensor]
) -> Iterator[tuple[FlatBuffers, torch.dtype]]:
    """Pack tensors in float64, in which a mean keeps equal elements; each bucket comes with the dtype to send."""
    groups = [(list(small), torch.float64)] if small else []
    for dtype in dict.fromkeys(x.dtype for x in large):
        same = [x.detach() for x in large if x.dtype == dtype]
        groups += [(bucket, dtype.to_real()) for bucket in buckets(same)]
    for tensors, dtype in groups:
        (flat := FlatBuffers(tensors, exact=True)).pack()
        yield flat, dtype


def average_narrow(
    flat: FlatBuffers, dtype: torch.dtype, inside: Any, peers: Peers, purpose: Purpose, step: int
) -> None:
    """Average float64 buffers over all ranks. Replicas send ``dtype``, but the sum is taken in float64."""

    def combine(rows: Tensor) -> Tensor:
        return rows.view(dtype).double().mean(dim=0).to(dtype).view(torch.uint8)

    if inside is not None:
        inside.all_reduce_mean(flat, purpose, step)
    for buffer in flat.buffers:
        part = Slices(inside).wire(buffer)[HEADER:]
        rows = torch.nn.functional.pad(part, (0, -len(part) % peers.num_ranks)).to(dtype)
        rows = rows.view(peers.num_ranks, -1).view(torch.uint8)
        mean = peers.reduce_rows(rows, combine, purpose, step).view(dtype).flatten()
        Slices(inside).put(mean[: len(part)].double(), buffer, purpose, step)
