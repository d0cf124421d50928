"""Communication on two levels: inside a replica of consecutive ranks, and between the replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, cast

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd._tensors.devices import block_size
from lightning_sgd.functional.distributed.flat_buffers import BLOCK, HEADER, FlatBuffers
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic, send_traffic
from lightning_sgd.strategies._comm.all_to_all import payload_tag
from lightning_sgd.strategies._comm.collectives import (
    Collectives,
    Purpose,
    all_gather_single,
    all_reduce_packed,
    place,
)
from lightning_sgd.strategies._comm.failures import raise_out_of_sync, raise_together
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies._comm.in_flight import (
    InFlight,
    Pending,
    ThreadedWork,
    start_messages,
)

if TYPE_CHECKING:
    from datetime import timedelta

BUCKET = 2**20
"""Elements per all-reduce inside a replica, on a CPU."""

_PLACE_BYTES = 16  # purpose and step, as int64


class ReplicaGroup(Collectives):
    """The ranks of one replica. Their links are fast, so the time they wait is counted, but not their bytes.

    Every sequence of exchanges must begin with :meth:`meet` or :meth:`any_of`, which detect a rank in another one.
    """

    def any_of(self, flags: Sequence[bool], step: int, layout: int = 0) -> list[bool]:
        """Meet for the gradients of a step, and tell for each flag whether any rank has it set.

        Args:
            flags: Equally many on all ranks with the same ``layout``.
            layout: Hash of the parameters, which must be the same on all ranks.
        """
        same_layout, same_flags = self.meet(
            Purpose.GRADIENTS, step, layout, short_hash(bytes(flags))
        )
        if not same_layout:
            raise_together(
                self,
                f"Ranks {self.ranks} form a replica, but differ in their trainable parameters or number of "
                f"micro-batches after step {step}. Unfreeze the same layers in the same step on all ranks.",
            )
        return list(flags) if same_flags else self.anywhere(flags, step)

    def mean_(self, tensors: Sequence[Tensor], purpose: Purpose, step: int) -> None:
        """Average tensors in place, in float32 or better, one bucket at a time."""
        pending = InFlight(step=step)
        with self.timed(purpose, step):
            for bucket in buckets(tensors):
                flat = FlatBuffers(bucket)
                flat.pack()
                for buffer in flat.buffers:
                    dist.all_reduce(buffer, group=self._group_for(buffer))
                    buffer.div_(self.num_ranks)
                flat.unpack()
            self._wait(pending)  # so that a failed exchange cannot reach the weights

    def join(self, part: Tensor, purpose: Purpose, step: int) -> Tensor:
        """Concatenate an equally long vector from every rank."""
        whole = part.new_empty(self.num_ranks * len(part))
        pending = InFlight(step=step)
        with self.timed(purpose, step):
            all_gather_single(whole, part, group=self._group_for(part))
            self._wait(pending)
        return whole

    def add_up(self, value: float, step: int) -> float:
        """Sum a number over the ranks."""
        self.meet(Purpose.STATE, step)
        return float(
            self.join(torch.tensor([value], dtype=torch.float64), Purpose.STATE, step).sum()
        )

    def _count(self, num_bytes: float, num_messages: int) -> None:
        pass


class Slices:
    """Divides flat buffers that are equal on all ranks of a replica, so that each rank exchanges one slice.

    Args:
        ranks: The ranks of the replica; ``None`` if this rank exchanges whole buffers.
    """

    def __init__(self, ranks: ReplicaGroup | None) -> None:
        self.ranks = ranks
        self.part = (0, 1) if ranks is None else (ranks.rank, ranks.num_ranks)

    def length(self, buffer: Tensor) -> int:
        """Return the length of a padded slice."""
        return -(-(len(buffer) - HEADER) // (self.part[1] * BLOCK)) * BLOCK

    def wire(self, buffer: Tensor) -> Tensor:
        """Return a header and this rank's padded slice; the buffer itself if it is not divided."""
        if self.ranks is None:
            return buffer
        length = self.length(buffer)
        wire = buffer.new_zeros(HEADER + length)
        part = buffer[HEADER + self.ranks.rank * length :][:length]
        wire[HEADER : HEADER + len(part)] = part
        return wire

    def join(self, part: Tensor, purpose: Purpose, step: int) -> Tensor:
        """Concatenate the padded slices of all ranks of the replica."""
        if self.ranks is None:
            return part
        self.ranks.meet(purpose, step)
        return self.ranks.join(part, purpose, step)

    def put(self, part: Tensor, buffer: Tensor, purpose: Purpose, step: int) -> None:
        """Fill a flat buffer from the padded slices of all ranks of the replica."""
        buffer[HEADER:] = self.join(part.to(buffer.device), purpose, step)[: len(buffer) - HEADER]


@dataclass(eq=False, kw_only=True)
class PendingPacked(InFlight):
    """An all-reduce of bytes; without a ``result`` if ``places``, the purposes and steps of all ranks, differ."""

    purpose: Purpose
    places: Tensor | None = None
    result: Tensor | None = None


class Counterparts(Collectives):
    """The ranks that have the same position in each replica; together, they exchange one model per replica.

    The buffers that the ranks of a replica pass must be equal. Each rank sends its slice only, and the replica joins
    the results. Shards of FSDP2 are such slices already.

    Exchanges in the background run over gloo, from host memory: the replica keeps its NCCL group busy meanwhile, and
    two NCCL groups in flight can deadlock.

    Args:
        inside: The ranks of this replica; ``None`` if it has one.
        is_sharded: Whether each rank of a replica passes its own shard instead.
        in_background: Whether asynchronous exchanges overlap with training.
    """

    def __init__(
        self,
        timeout: timedelta | None,
        *,
        group: dist.ProcessGroup,
        inside: ReplicaGroup | None,
        is_sharded: bool,
        in_background: bool,
        device: torch.device,
    ) -> None:
        super().__init__(timeout, group=group, device=device)
        self._replica = inside
        self.slices = Slices(None if is_sharded else inside)
        self._uses_host = in_background and self._is_nccl
        if in_background:
            self.background = self._group("background", timeout, "gloo")
        self._in_background = in_background
        if in_background and device.type != "cpu":
            self._stream = torch.get_device_module(device).Stream(device)

    def start_packed(
        self, packed: Tensor, combine: Callable[[Tensor], Tensor], purpose: Purpose, step: int
    ) -> Pending[Tensor]:
        """Start an all-reduce of bytes: rank i combines the i-th rows of all ranks, and sends the result to all.

        Args:
            packed: Tensor of shape (n, …), which may be overwritten.
            combine: Maps such a tensor to one of its rows. In the background, it runs in a thread, on the same device.
            purpose: The same on all ranks.
        """
        pending = PendingPacked(step=step, purpose=purpose)
        if self._in_background and not packed.is_cpu:
            combine = partial(self._on_side_stream, combine, packed.device)
        run = partial(self._all_reduce_messages, combine=combine, pending=pending)
        if self._in_background:
            with self.timed(purpose, step):
                (packed,) = self._wait(pending, [packed])
            # One after the other, because collectives are matched by their order.
            earlier = [work for each in self._in_flight for work in each.works]
            pending.works = [ThreadedWork(partial(run, self.background, packed), after=earlier)]
            self._count_places()
        elif packed.is_cpu:
            self._meet_inside(purpose, step)
            with self.timed(purpose, step):
                run(self.control_group, packed)
            self._count_places()
            self._expect_same(pending.places)
        else:
            self._enter(purpose, step)
            with self.timed(purpose, step):
                pending.result = all_reduce_packed(self._group_for(packed), packed, combine)
        self._count(*all_reduce_traffic(packed.nbytes, self.num_ranks))
        self._in_flight.append(pending)
        return Pending(partial(self._wait_packed, pending))

    def _wait_packed(self, pending: PendingPacked) -> Tensor:
        self._in_flight.remove(pending)
        with self.timed(pending.purpose, pending.step):
            self._wait(pending)
        self._expect_same(pending.places)
        assert pending.result is not None
        return pending.result

    def _on_side_stream(
        self, combine: Callable[[Tensor], Tensor], device: torch.device, rows: Tensor
    ) -> Tensor:
        """Combine rows from host memory on the device, beside the kernels of training.

        The streams need no events: the host has waited for the main one before the thread started, and waits for this
        one in the download.
        """
        module = torch.get_device_module(device)
        module.set_device(
            device
        )  # or leaving the block would initialize device 0, the default of a thread
        with module.stream(self._stream):
            return combine(rows.to(device)).cpu()

    def _all_reduce_messages(
        self,
        group: dist.ProcessGroup,
        packed: Tensor,
        combine: Callable[[Tensor], Tensor],
        pending: PendingPacked,
    ) -> None:
        """All-reduce over gloo in two hops, where its all-gather alone takes one per rank."""
        received = torch.empty_like(packed)
        tag = payload_tag(pending.purpose, pending.step, 0)
        peers = [(self.rank + shift) % self.num_ranks for shift in range(1, self.num_ranks)]
        rows = {peer: [packed[peer]] for peer in peers}
        # Tagged, so that the payload can leave together with the check that all ranks are in this exchange.
        scattered = start_messages(rows, {peer: [received[peer]] for peer in peers}, group, tag)
        # A peer answers only after it has received its row, so the answer can take the place of that row.
        gathered = start_messages({}, rows, group, tag + 1)
        pending.places = _gather_places(group, pending.purpose, pending.step)
        if _differ(pending.places):
            return
        for work in scattered:
            work.wait()
        received[self.rank] = packed[self.rank]
        mine = packed[self.rank].copy_(combine(received))
        for work in start_messages(dict.fromkeys(peers, (mine,)), {}, group, tag + 1) + gathered:
            work.wait()
        pending.result = packed

    def start_mean(self, flat: FlatBuffers, step: int) -> Pending[FlatBuffers]:
        """Start an average; outside of the background it shares its group with the blocking exchanges."""
        if not self._in_background:
            self._enter(Purpose.ANCHOR, step)
        return super().start_mean(flat, step)

    def expect_same_place(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Raise if a rank is in another exchange."""
        self._enter(purpose, step)

    def _enter(self, purpose: Purpose, step: int) -> None:
        # Payloads differ in size and kind, so their tags cannot be compared.
        self._meet_inside(purpose, step)
        with self.timed(purpose, step):
            places = _gather_places(self.control_group, purpose, step)
        self._count_places()
        self._expect_same(places)

    def _meet_inside(self, purpose: Purpose, step: int) -> None:
        if self._replica is not None:
            self._replica.meet(purpose, step)

    def _count_places(self) -> None:
        self._count(*send_traffic(_PLACE_BYTES, self.num_ranks - 1))

    def _expect_same(self, places: Tensor | None) -> None:
        if places is not None and _differ(places):
            raise_out_of_sync(self, (place(*row) for row in places.tolist()))

    def _to_wire(self, buffer: Tensor, step: int, *, is_async: bool = False) -> Tensor:
        wire = self.slices.wire(buffer)
        if is_async and self._uses_host:
            with self.timed(Purpose.ROUND, step):
                (wire,) = self._wait(InFlight(step=step), [wire])
        return wire

    def _empty_wire(self, buffer: Tensor, outgoing: Tensor) -> Tensor:
        is_direct = self.slices.ranks is None and not self._uses_host
        return buffer if is_direct else torch.empty_like(outgoing)

    def _from_wire(self, wire: Tensor, buffer: Tensor, purpose: Purpose, step: int) -> None:
        if wire is not buffer:
            self.slices.put(wire[HEADER:], buffer, purpose, step)


def side_connection(
    exchange: Collectives, *, is_sharded: bool, in_background: bool, device: torch.device
) -> Counterparts:
    """Connect the replicas a second time, or return that connection; a collective.

    An exchange that begins in the middle of a run needs no order with the rounds then, and costs nothing before.
    """
    if exchange.side is None:
        side = Counterparts(
            exchange.timeout,
            group=exchange.peers.world,
            inside=cast("ReplicaGroup | None", exchange.inside),
            is_sharded=is_sharded,
            in_background=in_background,
            device=device,
        )
        exchange.add_side(side)
    return cast("Counterparts", exchange.side)


def _gather_places(group: dist.ProcessGroup, purpose: Purpose, step: int) -> Tensor:
    """Gather purpose and step from all ranks, as an all-to-all of copies, which takes one hop."""
    copies = torch.tensor([[purpose, step]] * group.size())
    places = torch.empty_like(copies)
    dist.all_to_all_single(places, copies, group=group)
    return places


def _differ(places: Tensor) -> bool:
    return bool((places != places[0]).any())


def buckets(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Group consecutive tensors, so that the temporary buffer stays small; large contiguous ones are split."""
    bucket: list[Tensor] = []
    size = 0
    for tensor in tensors:
        limit = block_size(tensor, 1, BUCKET)
        is_large = tensor.numel() > limit and tensor.is_contiguous()
        for part in tensor.view(-1).split(limit) if is_large else [tensor]:
            bucket.append(part)
            size += part.numel()
            if size >= limit:
                yield bucket
                bucket = []
                size = 0
    if bucket:
        yield bucket
