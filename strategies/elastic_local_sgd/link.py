"""Collectives between replicas, on a gloo group that is replaced whenever it fails or its members change."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import HEADER, FlatBuffers, elements
from lightning_sgd.functional.distributed.traffic import Traffic, all_reduce_traffic, send_traffic
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup, Slices
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import import_torchft, in_thread

if TYPE_CHECKING:
    from lightning_sgd.strategies._comm.collectives import Purpose

PIECE_BYTES = 2**21
"""What a rank sends in one operation, so that the timeout measures progress. gloo's all-reduce does so by itself."""


class LinkError(RuntimeError):
    """A replica was lost during an exchange. All ranks of this replica raise it together."""


class Link:
    """Connects this rank to the ranks at the same position in the other replicas.

    A failed operation does not raise, since the other ranks of this replica may not have noticed it. It closes the
    group, so that all peers notice, and later operations leave their tensors undefined. The next :meth:`largest` or
    :meth:`vote` raises on all ranks.

    Tensors travel through host memory: a gloo group can be dropped while operations are pending.

    Args:
        inside: The ranks of this replica; ``None`` if it has one.
        traffic: Where bytes and messages are counted.

    Attributes:
        group: Name of the process group; empty if there is none.
        rank: Index of this replica among the ``num_ranks`` connected ones.
        contributors: The ranks over which means are taken; the others only receive them.
        error: Why the group has failed; empty if it has not.
        seconds: Timeout of an operation.
        active_until: When the last operation ended; infinite during one, which its timeout bounds.
    """

    means_are_finite = True  # a replica that gains an infinite weight is left out of the round

    def __init__(self, inside: ReplicaGroup | None, is_sharded: bool, traffic: Traffic) -> None:
        self.inside = inside
        self.traffic = traffic
        self.slices = Slices(None if is_sharded else inside)
        self.group = ""
        self.rank = 0
        self.num_ranks = 1
        self.contributors = [0]
        self.error = ""
        self.seconds = 0.0
        self.active_until = 0.0
        self._group: Any = None
        self._terms: list[float] = []
        self._sums: list[float] = []

    def connect(
        self,
        group: str,
        store: str,
        rank: int,
        num_ranks: int,
        address: Callable[[], str],
        seconds: float,
    ) -> None:
        """Replace the process group.

        Args:
            group: Its name, which no earlier group had.
            store: Address of the key-value store in which its members meet.
            rank: Index of this replica.
            num_ranks: Number of replicas.
            address: Returns where this rank listens.
            seconds: Timeout of this call and of every operation.
        """
        self.close()
        self.group = group
        self.rank = rank
        self.num_ranks = num_ranks
        self.error = ""
        self.seconds = seconds
        if num_ranks == 1:
            return
        prefix = f"{store}/{group}/{dist.get_rank()}"  # the position in the replica

        def configure() -> Any:
            made = _gloo_group(address(), timedelta(seconds=seconds))
            made.configure(prefix, group, rank, num_ranks)
            return made

        try:
            # In a thread, because a store waits without a limit for a host that is suspended.
            self._group = in_thread(configure).result(seconds)
        except Exception as error:  # of sockets, of the store, or the timeout
            self._fail(f"no connection to {store} and the other replicas", error)

    def close(self) -> None:
        """Drop the process group, which closes its connections."""
        self.group = ""
        self._group = None
        self._terms = []

    def all_reduce_mean(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers, which are equal on the ranks of a replica unless sharded, by their mean."""
        for buffer in flat.buffers if self.num_ranks > 1 else ():
            wire = self.slices.wire(buffer).cpu()
            if self.rank not in self.contributors:
                wire.zero_()
            self._run("allreduce", ([wire], dist.AllreduceOptions()))
            self._count(*all_reduce_traffic(wire.nbytes, self.num_ranks))
            wire.div_(len(self.contributors))
            if wire is not buffer:
                self.slices.put(wire[HEADER:], buffer, purpose, step)

    def first_of(self, tensor: Tensor, purpose: Purpose, step: int) -> Tensor:
        """Return the tensor of the first contributing replica's rank 0, of any dtype."""
        wire = tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
        if self.inside is not None:
            self.inside.broadcast_(wire, purpose, step)
        if self.num_ranks > 1:
            content = wire.view(-1).view(torch.uint8).mul_(self.rank == self.contributors[0])
            self._run("allreduce", ([content], dist.AllreduceOptions()))
            self._count(*all_reduce_traffic(wire.nbytes, self.num_ranks))
        return elements(wire.to(tensor.device))

    def start_packed(
        self, packed: Tensor, combine: Callable[[Tensor], Tensor], purpose: Purpose, step: int
    ) -> Pending[Tensor]:
        """All-reduce bytes: rank i combines the i-th rows of all ranks, and sends the result to all."""
        rows = self._all_to_all(packed.cpu())[self.contributors]
        # What a failed exchange has left must not enter the error feedback.
        combined = rows[0] if self.error else combine(rows.to(packed.device)).cpu()
        self._count(*all_reduce_traffic(packed.nbytes, self.num_ranks))
        return Pending(result=self._all_to_all(combined.expand(packed.shape)))

    def reduce_rows(self, *args: Any) -> Tensor:
        """Run :meth:`start_packed`, and return its result."""
        return self.start_packed(*args).get()

    def _all_to_all(self, rows: Tensor) -> Tensor:
        sent = rows.flatten(1)
        received = sent.new_empty(sent.shape)
        size = max(1, PIECE_BYTES // (len(rows) * rows.itemsize))
        for piece, place in zip(sent.split(size, 1), received.split(size, 1), strict=True):
            arrived = piece.clone(memory_format=torch.contiguous_format)
            self._run(
                "alltoall_base", (arrived, piece.contiguous(), [], [], dist.AllToAllOptions())
            )
            place.copy_(arrived)
        return received.view(rows.shape)

    def send_piece(self, peer: int, piece: Tensor) -> None:
        """Send a flat CPU tensor, in messages that are all in flight at once."""
        self._run("send", *_messages(peer, piece))
        self._count(*send_traffic(piece.nbytes, 1))

    def receive_piece(self, peer: int, piece: Tensor) -> None:
        """Fill a flat CPU tensor with what a peer sends."""
        self._run("recv", *_messages(peer, piece))

    def largest(self, numbers: Sequence[int]) -> list[int]:
        """Return the maximum of each number over all ranks of all replicas; not counted."""
        # One hop, where a ring all-reduce takes two per replica.
        rows = torch.tensor([0, *numbers]).expand(self.num_ranks, -1)
        return self._agree(self._all_to_all(rows).amax(dim=0))

    def _agree(self, values: Tensor) -> list[int]:
        """Take the maximum inside the replica, with the first value for an error."""
        values[0] = bool(self.error)
        if self.inside is not None:
            dist.all_reduce(values, dist.ReduceOp.MAX, self.inside.objects)
        if values[0]:
            self.close()
            raise LinkError(self.error or "another rank of this replica has lost its connection")
        return values[1:].tolist()

    def vote(self) -> None:
        """Raise :class:`LinkError` unless all ranks of all replicas have completed every operation."""
        terms = torch.tensor([0, *self._terms], dtype=torch.float64)
        self._terms = []
        rows = self._all_to_all(terms.expand(self.num_ranks, -1))
        self._agree(torch.tensor([0]))
        self._sums = [sum(column) for column in rows.T[1:].tolist()]

    def start_sums(self, values: list[float], step: int) -> Pending[tuple[list[float], int]]:
        """Let the next vote sum numbers over all ranks; the result has the sums and the number of contributors."""
        if self.inside is not None:
            values, _ = self.inside.start_sums(values, step).get()
        self._terms = values
        return Pending(lambda: (self._sums, len(self.contributors)))

    def _run(self, operation: str, *calls: tuple[Any, ...]) -> None:
        if self._group is not None:
            self.active_until = math.inf
            try:
                for work in [getattr(self._group, operation)(*args) for args in calls]:
                    work.wait()
            except RuntimeError as error:
                self._fail("the connection to a replica failed", error)
            self.active_until = time.monotonic()

    def _fail(self, what: str, error: Exception) -> None:
        cause = str(error).partition("\n")[0].rpartition("] ")[2].partition(". ")[0]
        self.error = f"{what} ({cause or 'timed out'})"
        self.close()

    def _count(self, num_bytes: float, num_messages: int) -> None:
        self.traffic.num_bytes += num_bytes
        self.traffic.num_messages += num_messages


def _messages(peer: int, piece: Tensor) -> Iterable[tuple[Any, ...]]:
    parts = piece.split(PIECE_BYTES // piece.itemsize)
    return [([part], peer, tag) for tag, part in enumerate(parts)]


def _gloo_group(address: str, timeout: timedelta) -> Any:
    """Return torchft's reconfigurable group, listening on an address unless ``GLOO_SOCKET_IFNAME`` names one."""
    base = import_torchft().ProcessGroupGloo
    if "GLOO_SOCKET_IFNAME" in os.environ:
        return base(timeout)

    class BoundGroup(base):  # type: ignore[misc, valid-type]  # imported lazily
        def _create_pg(self, store: object, rank: int, world_size: int) -> Any:
            gloo: Any = dist.ProcessGroupGloo
            options = gloo._Options()
            options._devices = [gloo.create_device(hostname=address)]
            options._timeout = timeout
            try:
                return gloo(store, rank, world_size, options)
            except RuntimeError:
                # The traceback would keep the device listening, and a late peer would crash gloo.
                options._devices = []
                raise

    return BoundGroup(timeout)
