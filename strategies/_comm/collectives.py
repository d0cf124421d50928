"""Collectives on process groups of their own: counted, timed, and checked to be the same one on every rank."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.constants import default_pg_timeout

from lightning_sgd._tensors.distributed import MAX_BYTES, gather, gather_bytes
from lightning_sgd._tensors.process_groups import default_group, store_of
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import HEADER, FlatBuffers
from lightning_sgd.functional.distributed.traffic import (
    Traffic,
    all_reduce_traffic,
    broadcast_traffic,
    send_traffic,
)
from lightning_sgd.strategies._comm.failures import (
    ExchangeError,
    FailureReports,
    explain_failure,
    is_failed_exchange,
    raise_out_of_sync,
    raise_stray,
)
from lightning_sgd.strategies._comm.fingerprints import checksums, short_hash
from lightning_sgd.strategies._comm.groups import close_groups, exists, group_for
from lightning_sgd.strategies._comm.in_flight import (
    DeviceQueue,
    InFlight,
    Pending,
    PendingMean,
    PendingSendRecv,
    ThreadedWork,
    all_reduce_on_tree,
    start_messages,
    tree,
)
from lightning_sgd.strategies._comm.roll_call import RollCall

if TYPE_CHECKING:
    from datetime import timedelta

_log = logging.getLogger(__name__)
# The name of torch 2.13, which deprecates the older one.
all_gather_single = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)


class Purpose(IntEnum):
    """The purpose of an exchange, which must be the same on all ranks."""

    GRADIENTS = 0
    ROUND = 1
    CONSENSUS = 2
    STATE = 3
    GOSSIP = 4
    ANCHOR = 5
    WEIGHTS = 6
    AUDIT = 7


# Coprime to the number of purposes, so that a purpose has different tags in 61 successive steps.
NUM_TAGS = 61
"""Tags are small enough that sums of their squares are exact in float32 for thousands of ranks."""

OUT_OF_SYNC = "is out of sync with the others"


class Collectives:
    r"""Collectives on process groups of their own, so that those of metrics and Lightning never queue behind them.

    Every buffer carries a tag t of purpose and step in two elements, t and t², which are summed with the rest. By the
    inequality of Cauchy and Schwarz :math:`n\sum t^2 = (\sum t)^2` only if all tags are equal. A rank that has run out
    of data, for example, is detected; its evaluation is not added to the training step of another rank.

    Messages between neighbours carry the same tag, and the receiver compares it with its own.

    ``purpose`` and ``step``, the optimizer steps so far, must be the same on all ranks.

    Args:
        group: The ranks to connect, which all construct this object together; NCCL reuses it. Default: all ranks.
        in_background: Use a second group for exchanges that overlap with others.
        device: The device of this rank. Default: the CPU.

    Attributes:
        rank: This rank within the group, as all ranks that methods take and return.
        ranks: The global ranks of the group.
        inside: The ranks of this rank's replica; ``None`` if it has one.
        side: A second connection between the replicas; see :meth:`add_side`.
        means_are_finite: Whether all means of trainable weights so far were checked, and had no infinite entry.
        gathered_bytes: Of checkpoints, which this rank has received from other replicas, and :attr:`traffic` omits.
    """

    means_are_finite = False
    gathered_bytes = 0

    def __init__(
        self,
        timeout: timedelta | None,
        *,
        group: dist.ProcessGroup | None = None,
        in_background: bool = False,
        device: torch.device | None = None,
    ) -> None:
        self.world: dist.ProcessGroup = group or default_group()
        self.ranks = dist.get_process_group_ranks(self.world)
        self.rank = dist.get_rank(self.world)
        self.num_ranks = len(self.ranks)
        self.store = store_of(self.world)
        self.traffic = Traffic()
        self.timeout = timeout or default_pg_timeout
        self._in_flight: list[InFlight] = []
        self.inside: Collectives | None = None
        self._between: Collectives | None = None
        self.side: Collectives | None = None
        self._parent: Collectives | None = None
        on_device = device is not None and device.type != "cpu"
        self._is_nccl = on_device and dist.get_backend(self.world) != "gloo"
        # Creating a group is collective: all ranks do it in this order. One of NCCL costs GPU memory, whereas one of
        # gloo must not be shared: `abort` closes only groups that nobody else holds.
        self.group = group if group and self._is_nccl else self._group("payload", timeout)
        self.background = self.group
        if in_background:
            # Two NCCL groups in flight can deadlock. In the given group, the collectives of metrics and callbacks
            # queue behind ours instead, in the same order on all ranks.
            self.background = self.world if self._is_nccl else self._group("background", timeout)
        # Objects travel on the CPU, whatever the backend of tensors is.
        self.objects = self._group("objects", timeout, "gloo")
        # The debug wrapper compares how many operations each rank has made in a group, and counts messages too.
        is_compared = dist.get_debug_level() == dist.DebugLevel.DETAIL  # type: ignore[attr-defined]  # public, but not in its `__all__`
        self.messages = self._group("messages", timeout, "gloo") if is_compared else self.objects
        self.failure_reports = FailureReports(self.rank, self.num_ranks, self.store)
        self._queue: DeviceQueue | None = None
        if device is not None and on_device:
            self._queue = DeviceQueue(device, self.failure_reports, self.timeout)

    def _group(
        self, role: str, timeout: timedelta | None, backend: str | None = None
    ) -> dist.ProcessGroup:
        # By class too: a level may have the same ranks as its parent.
        return group_for((type(self).__name__, role), self.ranks, timeout, backend)

    def split(self, inside: Collectives | None, between: Collectives) -> None:
        """Add the two levels of communication, whose traffic and failures count as those of this object."""
        self.inside = inside
        self._between = between
        self._adopt_levels()

    def add_side(self, side: Collectives) -> None:
        """Add a level between the replicas whose exchanges need not be in any order with those of :attr:`peers`."""
        self.side = side
        self._adopt_levels()

    def _adopt_levels(self) -> None:
        for level in self._levels:
            level._parent = self
            level._queue = self._queue
            level.failure_reports = self.failure_reports

    @property
    def peers(self) -> Collectives:
        """One rank of each replica: those between which a method runs."""
        return self._between or self

    @property
    def is_level(self) -> bool:
        """Whether this is one of the two levels of another object; see :meth:`split`."""
        return self._parent is not None

    @property
    def _levels(self) -> list[Collectives]:
        return [level for level in (self.inside, self._between, self.side) if level is not None]

    @property
    def is_valid(self) -> bool:
        """Whether the given process group still exists."""
        return exists(getattr(self, "world", None))

    @property
    def control_group(self) -> dist.ProcessGroup:
        """Group for CPU metadata; with gloo the payload's group, whose threads are already running."""
        is_gloo = dist.get_backend(self.group) == "gloo"
        group: dist.ProcessGroup = self.group if is_gloo else self.objects
        return group

    def all_reduce_mean(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers by their mean over the ranks; all ranks get the same bits."""
        self._enter(purpose, step)
        for buffer in flat.buffers:
            wire = self._to_wire(buffer, step)
            with self.timed(purpose, step):
                _stamp(wire, _tag(purpose, step))
                pending = InFlight(step=step)
                dist.all_reduce(wire, group=self._group_for(wire))
                self._count(*all_reduce_traffic(wire.nbytes, self.num_ranks))
                (header,) = self._wait(pending, [wire[:HEADER]])
                if not _is_stamped_alike(header, self.num_ranks):
                    self._raise_mismatch(purpose, step)
                wire.div_(self.num_ranks)
            self._from_wire(wire, buffer, purpose, step)

    def reduce_rows(
        self, rows: Tensor, combine: Callable[[Tensor], Tensor], purpose: Purpose, step: int
    ) -> Tensor:
        """All-reduce bytes: rank i combines the i-th rows of all ranks, and sends the result to all."""
        self._enter(purpose, step)
        with self.timed(purpose, step):
            result = all_reduce_packed(self._group_for(rows), rows, combine)
            self._count(*all_reduce_traffic(rows.nbytes, self.num_ranks))
            self._wait(InFlight(step=step))
        return result

    def expect_same_place(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Raise if a rank is in another exchange, by an all-reduce of these buffers, which are overwritten."""
        flat.pack()
        self.all_reduce_mean(flat, purpose, step)

    def start_mean(self, flat: FlatBuffers, step: int) -> Pending[FlatBuffers]:
        """Start :meth:`all_reduce_mean`; the buffers must not be touched until they are the result."""
        wires = [self._to_wire(buffer, step, is_async=True) for buffer in flat.buffers]
        pending = PendingMean(
            flat=flat, wires=wires, step=step, on_device=self._is_on_device(wires)
        )
        with self.timed(Purpose.ANCHOR, step):
            for wire in wires:
                _stamp(wire, _tag(Purpose.ANCHOR, step))
                # In a group of its own, so that no blocking exchange queues behind it.
                pending.works.append(dist.all_reduce(wire, group=self.background, async_op=True))
                self._count(*all_reduce_traffic(wire.nbytes, self.num_ranks))
        self._in_flight.append(pending)
        return Pending(partial(self._wait_mean, pending))

    def _wait_mean(self, pending: PendingMean) -> FlatBuffers:
        # Removed before waiting: `abort`, which a failure here calls, must not keep the failed operation alive.
        self._in_flight.remove(pending)
        with self.timed(Purpose.ANCHOR, pending.step):
            headers = self._wait(pending, [wire[:HEADER] for wire in pending.wires])
        for buffer, wire, header in zip(pending.flat.buffers, pending.wires, headers, strict=True):
            if not _is_stamped_alike(header, self.num_ranks):
                self._raise_mismatch(Purpose.ANCHOR, pending.step)
            self._from_wire(wire.div_(self.num_ranks), buffer, Purpose.ANCHOR, pending.step)
        return pending.flat

    def send_recv_async(
        self,
        outgoing: Sequence[Tensor],
        send: Sequence[int],
        receive: Mapping[int, Sequence[Tensor]],
        step: int,
    ) -> PendingSendRecv:
        """Start sending the same buffers to some ranks and receiving from others.

        Args:
            outgoing: Buffers that must not be touched before :meth:`wait_send_recv`.
        """
        sent = [self._to_wire(buffer, step, is_async=True) for buffer in outgoing]
        wires = {peer: list(map(self._empty_wire, each, sent)) for peer, each in receive.items()}
        pending = PendingSendRecv(
            receive=receive, wires=wires, step=step, on_device=self._is_on_device(sent)
        )
        with self.timed(Purpose.GOSSIP, step):
            for wire in sent:
                _stamp(wire, _tag(Purpose.GOSSIP, step))
                self._count(*send_traffic(wire.nbytes, len(send)))
            pending.works += start_messages(dict.fromkeys(send, sent), wires, self.background)
        self._in_flight.append(pending)
        return pending

    def wait_send_recv(self, pending: PendingSendRecv) -> None:
        """Wait until all messages have been sent and received."""
        self._in_flight.remove(pending)
        messages = [
            (peer, wire, buffer)
            for peer, buffers in pending.receive.items()
            for wire, buffer in zip(pending.wires[peer], buffers, strict=True)
        ]
        with self.timed(Purpose.GOSSIP, pending.step):
            tags = self._wait(pending, [wire[0] for _, wire, _ in messages])
        for (peer, wire, buffer), tag in zip(messages, tags, strict=True):
            # Compared with the own tag, not by a sum: a message comes from one rank.
            if int(tag) != _tag(Purpose.GOSSIP, pending.step):
                raise_stray(self, peer, place(Purpose.GOSSIP, pending.step))
            self._from_wire(wire, buffer, Purpose.GOSSIP, pending.step)

    def broadcast(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers by those of rank 0."""
        self._broadcast(flat.buffers, purpose, step)

    @torch.no_grad()
    def broadcast_(self, tensor: Tensor, purpose: Purpose, step: int) -> None:
        """Replace a tensor of any dtype by that of rank 0."""
        copy = tensor.clone(memory_format=torch.contiguous_format)
        self._broadcast([copy.view(-1).view(torch.uint8)], purpose, step)
        tensor.copy_(copy)

    def bytes_from(self, source: int, mine: Tensor, purpose: Purpose, step: int) -> Tensor | None:
        """Return a rank's vector of bytes, which may overwrite ``mine``; ``None`` if that rank is lost."""
        self._broadcast([mine], purpose, step, source)
        return mine

    def _broadcast(
        self, buffers: Sequence[Tensor], purpose: Purpose, step: int, source: int = 0
    ) -> None:
        self._enter(purpose, step)
        for buffer in buffers:
            wire = self._to_wire(buffer, step)
            with self.timed(purpose, step):
                pending = InFlight(step=step)
                dist.broadcast(wire, group_src=source, group=self._group_for(wire))
                self._count(*broadcast_traffic(wire.nbytes, self.num_ranks))
                self._wait(pending)
            self._from_wire(wire, buffer, purpose, step)

    def all_equal(self, value: int, step: int) -> bool:
        """Tell whether all ranks pass the same number."""
        return self.equal([value], step)[0]

    def equal(self, values: Sequence[int], step: int) -> list[bool]:
        """Tell for each of some numbers, equally many on all ranks, whether all ranks pass the same."""
        # The largest of −value is minus the smallest: one collective gives both ends.
        extremes = torch.tensor([values, [-value for value in values]])
        with self.timed(Purpose.STATE, step):
            dist.all_reduce(extremes, op=dist.ReduceOp.MAX, group=self.objects)
            self._count(*all_reduce_traffic(extremes.nbytes, self.num_ranks))
        largest, smallest = extremes[0], -extremes[1]
        return (largest == smallest).tolist()

    def checksums(self, tensors: Sequence[Tensor]) -> list[int]:
        """Return a checksum of each tensor; that of a ``DTensor`` covers the shards of the whole replica."""
        mine = checksums(tensors)
        if self.inside is None or not any(map(is_sharded, tensors)):
            return mine
        shards = zip(*self.inside.gather_numbers(mine), strict=True)
        return [
            short_hash(str(of_shards).encode()) if is_sharded(tensor) else own
            for tensor, own, of_shards in zip(tensors, mine, shards, strict=True)
        ]

    def differing(self, tensors: Sequence[Tensor], step: int) -> list[Tensor]:
        """Return the tensors whose contents differ between ranks; only checksums are sent."""
        # By content: a write through `tensor.data` leaves no other trace.
        equal = self.equal(self.checksums(tensors), step) if tensors else []
        return [tensor for tensor, same in zip(tensors, equal, strict=True) if not same]

    def average_(self, tensors: Sequence[Tensor], purpose: Purpose, step: int) -> None:
        """Replace tensors by their mean over the ranks, in float64, so that equal elements keep their value."""
        for ranks, sharded in ((self, False), (self.peers, True)):
            if chosen := [tensor for tensor in tensors if is_sharded(tensor) == sharded]:
                flat = FlatBuffers(chosen, exact=True)
                flat.pack()
                ranks.all_reduce_mean(flat, purpose, step)
                flat.unpack()

    def make_roll_call(self, timeout: timedelta) -> RollCall:
        """Create a roll call of these ranks."""
        return RollCall(self.rank, self.num_ranks, self.store, timeout)

    def meet(self, purpose: Purpose, step: int, first: int = 0, second: int = 0) -> list[bool]:
        """Wait until all ranks are at the same place, and tell whether two numbers are equal on all; not counted."""
        mine = torch.tensor([purpose, step, first, second])
        # The largest of −x is minus the smallest, as in `equal`.
        extremes = torch.stack([mine, -mine])
        with self.timed(purpose, step):
            dist.all_reduce(extremes, op=dist.ReduceOp.MAX, group=self.control_group)
        is_equal = (extremes[0] == -extremes[1]).tolist()
        if not all(is_equal[:2]):
            self._raise_mismatch(purpose, step)
        return is_equal[2:]

    def anywhere(self, flags: Sequence[bool], step: int) -> list[bool]:
        """Tell for each of some flags whether any rank passes true; a few bytes, which are not counted."""
        found = torch.tensor(flags, dtype=torch.uint8)
        with self.timed(Purpose.STATE, step):
            dist.all_reduce(found, op=dist.ReduceOp.MAX, group=self.objects)
        return found.bool().tolist()

    def mean_of_numbers(self, values: Tensor, step: int) -> list[float]:
        """Average a short vector in place, and read it with one wait for its device."""
        self.meet(Purpose.GRADIENTS, step)
        with self.timed(Purpose.GRADIENTS, step):
            dist.all_reduce(values, group=self._group_for(values))
            self.count_all_reduce(values.nbytes)
            (sums,) = self._wait(InFlight(step=step), [values])
        return (sums / self.num_ranks).tolist()

    def start_numbers(self, numbers: Tensor, step: int) -> Pending[list[Any]]:
        """Start to sum floats, or to find the largest integers, in a thread."""
        # Checkpoints use tag 0, and the agreement on a stop tag 1.
        op, tag = (torch.add, 3) if numbers.is_floating_point() else (torch.maximum, 2)
        earlier = [x for each in self._in_flight for x in each.works if isinstance(x, ThreadedWork)]
        work = ThreadedWork(partial(all_reduce_on_tree, numbers, op, self.messages, tag), earlier)
        self._in_flight.append(pending := InFlight(step=step, works=[work]))

        def wait() -> list[Any]:
            self._in_flight.remove(pending)
            with self.timed(Purpose.STATE, step):
                pending.wait()
            return numbers.tolist()

        return Pending(wait)

    def start_sums(self, values: list[float], step: int) -> Pending[tuple[list[float], int]]:
        """Start to sum numbers; the result has the sums and the number of replicas."""
        pending = self.start_numbers(torch.tensor(values, dtype=torch.float64, device="cpu"), step)
        size = self.num_ranks // self.peers.num_ranks
        parents, children = tree(self.messages)
        num_outside = sum(x // size != self.rank // size for x in (*parents, *children))
        self._count(*send_traffic(8 * len(values), num_outside))
        return pending.then(lambda sums: (sums, self.peers.num_ranks))

    def wait_for_device(self, step: int) -> None:
        """Block until the device has finished its queue, with the collectives of other code."""
        with self.timed(Purpose.STATE, step):
            self._wait(InFlight(step=step))

    def gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """Gather as many integers from every rank on every rank, in order of rank."""
        rows: list[list[int]] = gather(torch.tensor(numbers), self.num_ranks, self.objects).tolist()
        return rows

    def gather_texts(self, text: str, limit: int = MAX_BYTES) -> list[str]:
        """Gather a text, cut to ``limit`` bytes, from every rank on every rank, in order of rank."""
        content = text.encode()[:limit]
        cpu = torch.device("cpu")
        contents = gather_bytes(content, self.num_ranks, cpu, group=self.objects, limit=limit)
        return [each.decode(errors="replace") for each in contents]

    # What `Counterparts` overrides to send slices.

    def _enter(self, purpose: Purpose, step: int) -> None:
        """Prepare a blocking exchange: in a reused group, it must not be matched with a collective of other code."""
        if self.group is self.world:
            self.meet(purpose, step)

    def _to_wire(self, buffer: Tensor, step: int, *, is_async: bool = False) -> Tensor:
        """Return what this rank sends of a buffer, with a header."""
        return buffer

    def _empty_wire(self, buffer: Tensor, outgoing: Tensor) -> Tensor:
        """Return where a message for a buffer arrives."""
        return buffer

    def _from_wire(self, wire: Tensor, buffer: Tensor, purpose: Purpose, step: int) -> None:
        """Complete a buffer from what has arrived."""

    def _is_on_device(self, wires: Sequence[Tensor]) -> bool:
        return self._is_nccl and not all(wire.is_cpu for wire in wires)

    def _group_for(self, buffer: Tensor) -> dist.ProcessGroup:
        """Return the group for a blocking exchange, which with NCCL must not overlap those in the background."""
        if buffer.is_cpu:
            return self.control_group
        if self._is_nccl:
            for pending in self._in_flight:
                if pending.on_device:
                    pending.wait()
        group: dist.ProcessGroup = self.group
        return group

    def _wait(self, pending: InFlight, read: Sequence[Tensor] = ()) -> Sequence[Tensor]:
        """Block until a payload has arrived, and return some small parts of it on the CPU."""
        pending.wait()
        return read if self._queue is None else self._queue.read(read)

    def _count(self, num_bytes: float, num_messages: int) -> None:
        traffic = (self._parent or self).traffic
        traffic.num_bytes += num_bytes
        traffic.num_messages += num_messages

    def count_gathered(self, sender: int, num_bytes: int) -> None:
        """Count a part of a checkpoint, unless it comes from this rank's replica."""
        size = self.num_ranks // self.peers.num_ranks
        if sender // size != self.rank // size:
            self.gathered_bytes += num_bytes

    def count_all_reduce(self, num_bytes: int) -> None:
        """Count an all-reduce between these ranks that other code has run."""
        self._count(*all_reduce_traffic(num_bytes, self.num_ranks))

    @contextmanager
    def timed(self, purpose: Purpose, step: int) -> Iterator[None]:
        """Count a block as waiting, and turn its errors of communication into a diagnosis."""
        begin = time.perf_counter()
        watch = None if self._queue is None else self._queue.stopwatch
        if watch is not None:
            watch.start()
        try:
            yield
        except RuntimeError as error:
            if not is_failed_exchange(error):
                raise
            raise ExchangeError(explain_failure(self, error, place(purpose, step))) from error
        finally:
            traffic = (self._parent or self).traffic
            if watch is None:
                traffic.seconds += time.perf_counter() - begin
            else:
                watch.stop()
                traffic.seconds += watch.take()

    def count_passed_waits(self) -> None:
        """Add the waits that the device has finished since their block ended."""
        if self._queue is not None:
            self.traffic.seconds += self._queue.stopwatch.take()

    def abort(self, report: str = OUT_OF_SYNC) -> None:
        """Close all connections, so that ranks that wait for this one notice its failure at once.

        Args:
            report: What happened, in words that continue "rank 3 …".
        """
        if self._parent is not None:
            self._parent.abort(report)
            return
        # References first: `destroy_process_group` closes only groups that nobody else holds.
        kept = [level._release() for level in (self, *self._levels)]
        if self._is_nccl:
            # Logged now: the traceback follows Lightning's teardown, which blocks if the abort fails.
            _log.error("Rank %d %s. Aborting its process groups.", self.rank, report)
        close_groups(kept, is_nccl=self._is_nccl)

    def _release(self) -> list[object]:
        """Drop the references to the groups, and return those that still have pending operations."""
        # Handles hold their group, and the group holds its connections.
        for pending in self._in_flight:
            pending.works.clear()
        names = ("background", "objects", "messages") if self._in_flight else ()
        kept = [self.__dict__.pop(name, None) for name in names]
        for name in ("group", "background", "objects", "messages", "world"):
            self.__dict__.pop(name, None)
        return kept

    def _raise_mismatch(self, purpose: Purpose, step: int) -> None:
        # Every rank sees the same sum of tags, so that all come here.
        numbers = gather(torch.tensor([purpose, step]), self.num_ranks, self.control_group)
        raise_out_of_sync(self, (place(*row) for row in numbers.tolist()))


def all_reduce_packed(
    group: dist.ProcessGroup, packed: Tensor, combine: Callable[[Tensor], Tensor]
) -> Tensor:
    received = torch.empty_like(packed)
    dist.all_to_all_single(received, packed, group=group)
    all_gather_single(received.view(-1), combine(received).view(-1), group=group)
    return received


def place(purpose: int, step: int) -> str:
    """Name an exchange for error messages, such as "round after step 12"."""
    # A number that no purpose has comes from a rank that runs other code.
    name = Purpose(purpose).name.lower() if purpose in list(Purpose) else "something unknown"
    return f"{name} after step {step}"


def _tag(purpose: Purpose, step: int) -> int:
    return (len(Purpose) * step + purpose) % NUM_TAGS


def _stamp(buffer: Tensor, tag: int) -> None:
    # Not by assignment, which uploads and so waits for the device.
    buffer[0].fill_(tag)
    buffer[1].fill_(tag * tag)


def _is_stamped_alike(buffer: Tensor, num_ranks: int) -> bool:
    # Sums of small whole numbers are exact, so equality can be asked for.
    total, squares = buffer[:HEADER].tolist()
    return bool(num_ranks * squares == total * total)
