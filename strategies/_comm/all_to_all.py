"""All-to-all communication: every rank sends another tensor to each of the others at the same time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.strategies._comm.collectives import (
    Collectives,
    Purpose,
    all_gather_single,
    place,
)
from lightning_sgd.strategies._comm.failures import raise_out_of_sync, raise_together
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies._comm.in_flight import InFlight, start_messages

if TYPE_CHECKING:
    from datetime import timedelta

_reduce_scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)

DIRECT_BYTES = 2**14
"""Up to this size every rank sends to every rank; above it a ring, which sends less but takes more turns."""

METADATA_LENGTH = 5
"""Numbers that every rank sends to all others: purpose, step, layout, and two of the caller."""

UNKNOWN = -1
"""In place of the hash of a rank that sent none; no hash is negative."""


class AllToAll(Collectives):
    """Adds the collectives of strategies that split a vector into one shard per rank.

    Exchanges are native collectives, except for payloads on gloo. Its all-gather and reduce-scatter take one turn per
    rank and are slower than direct messages, and only tagged messages can leave before the metadata have been checked.

    Args:
        group: The ranks to connect. Default: all ranks.
        device: The device of this rank. Default: the CPU.
    """

    def __init__(
        self,
        timeout: timedelta | None,
        *,
        group: dist.ProcessGroup | None = None,
        device: torch.device | None = None,
    ) -> None:
        super().__init__(timeout, group=group, device=device)
        self._is_gloo = dist.get_backend(self.group) == "gloo"
        # Not `objects`: collectives are matched by their order, and there a rank that is a batch ahead has begun one
        # more. Ranks in different exchanges would hang instead of comparing their metadata.
        self._control = None if self._is_gloo else self._group("control", timeout, "gloo")

    @property
    def control_group(self) -> dist.ProcessGroup:
        """Group for CPU metadata; with gloo the payload's group."""
        group: dist.ProcessGroup = self.group if self._control is None else self._control
        return group

    def all_to_all(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, Tensor],
        numbers: Sequence[int],
        purpose: Purpose,
        step: int,
        *,
        layout: int = 0,
        block: bool = True,
    ) -> list[list[int]]:
        """Send each rank its tensor, after a check that all ranks are in the same exchange.

        The check compares metadata of one fixed size. A rank in another exchange is detected before any message of
        an unexpected size arrives.

        Args:
            send: Contiguous tensors by destination rank; this rank's own is copied. If one rank sends to all ranks,
                all must, and tensors of one size.
            numbers: At most two integers, which are sent to all ranks.
            purpose: The same on all ranks.
            step: Optimizer steps so far; the same on all ranks.
            layout: Hash of the shapes of the tensors; the same on all ranks.
            block: If false, the host need not wait for a device. The caller must :meth:`read` before it keeps any
                result, since a failed exchange leaves garbage.

        Returns:
            For each rank its ``numbers``, padded with zeros to two.
        """
        # Padded to one size, so that metadata of two different exchanges can still be received and compared.
        mine = torch.tensor([purpose, step, layout, *numbers, 0, 0])[:METADATA_LENGTH]
        metadata = mine.new_empty(self.num_ranks, METADATA_LENGTH)
        with self.timed(purpose, step):
            pending_metadata = self._start_small_gather(mine, metadata, step)
            early = None
            if self._is_gloo:
                # Saves a round trip. NCCL ignores tags, and would mix up the payloads of different exchanges.
                early = self._start(send, receive, step, payload_tag(purpose, step, layout))
            # Before the payload is waited for: that of a rank in another exchange would never come.
            self._finish(pending_metadata)
            self._check(metadata)
            if early is None and len(send) == self.num_ranks:
                inputs, outputs = ([x[r] for r in range(self.num_ranks)] for x in (send, receive))
                pending = self._native(dist.all_to_all, outputs, inputs, self.group, step)
                self._finish(pending, block=block)
            else:
                self._finish(early or self._start(send, receive, step))
                if self.rank in receive:
                    receive[self.rank].copy_(send[self.rank])
        rows: list[list[int]] = metadata[:, METADATA_LENGTH - 2 :].tolist()
        return rows

    def read(self, values: Sequence[Tensor], purpose: Purpose, step: int) -> Sequence[Tensor]:
        """Copy small tensors to the CPU, or raise if an exchange that was queued before them has failed."""
        with self.timed(purpose, step):
            return self._wait(InFlight(step=step), values)

    def reduce_scatter_mean(
        self,
        rows: Tensor,
        numbers: Sequence[int],
        purpose: Purpose,
        step: int,
        *,
        layout: int,
        block: bool = True,
    ) -> tuple[Tensor, list[list[int]]]:
        """Return on rank i the mean of the i-th rows of all ranks, and what :meth:`all_to_all` returns."""
        if self._is_gloo:
            received = torch.empty_like(rows)
            send = dict(enumerate(rows))
            receive = dict(enumerate(received))
            metadata = self.all_to_all(send, receive, numbers, purpose, step, layout=layout)
            return received.mean(dim=0), metadata
        metadata = self.all_to_all({}, {}, numbers, purpose, step, layout=layout)
        total = torch.empty_like(rows[0])
        with self.timed(purpose, step):
            self._finish(
                self._native(_reduce_scatter, total, rows.view(-1), self.group, step), block=block
            )
        return total.div_(self.num_ranks), metadata

    def start_part(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, Tensor],
        purpose: Purpose,
        step: int,
        layout: int,
        number: int,
    ) -> InFlight:
        """Start sends or receives of a numbered part of a payload, with gloo; this rank's own entries are passed over.

        The tensors must not be changed before :meth:`wait_parts`.
        """
        tag = payload_tag(purpose, step, layout) + number
        with self.timed(purpose, step):
            return self._start(send, receive, step, tag)

    def wait_parts(self, parts: Sequence[InFlight], purpose: Purpose, step: int) -> None:
        """Wait for parts, after :meth:`all_to_all` has found that all ranks are in this exchange."""
        with self.timed(purpose, step):
            for pending in parts:
                self._finish(pending)

    def all_gather(
        self, tensor: Tensor, purpose: Purpose, step: int, out: Tensor | None = None
    ) -> Tensor:
        """Gather a contiguous tensor of the same shape from every rank, stacked in order of rank (into ``out``)."""
        shape = self.num_ranks, *tensor.shape
        gathered = tensor.new_empty(shape) if out is None else out.view(shape)
        with self.timed(purpose, step):
            if tensor.is_cpu and tensor.nbytes <= DIRECT_BYTES:
                self._finish(self._start_small_gather(tensor, gathered, step))
            elif self._is_gloo:
                send = dict.fromkeys(range(self.num_ranks), tensor)
                self._finish(self._start(send, dict(enumerate(gathered)), step))
                gathered[self.rank] = tensor
            else:
                flat = gathered.view(-1), tensor.view(-1)
                self._finish(self._native(all_gather_single, *flat, self.group, step))
        return gathered

    def gather_rows(self, mine: Tensor, purpose: Purpose, step: int, layout: int) -> Tensor:
        """Gather a vector from every rank on every rank, after a check that all have the same layout."""
        rows = mine.new_empty(self.num_ranks, len(mine))
        # Not by `all_gather`, which does not check that.
        send = dict.fromkeys(range(self.num_ranks), mine)
        self.all_to_all(send, dict(enumerate(rows)), (), purpose, step, layout=layout)
        return rows

    def gather_hashes(self, number: int, purpose: Purpose, step: int) -> list[int]:
        """Gather a hash from every rank on every rank."""
        return [theirs for theirs, _ in self.all_to_all({}, {}, [number], purpose, step)]

    def expect_no_gradients(self, step: int) -> None:
        """Raise if another rank is exchanging gradients now, which means that it trains other parameters."""
        self.gather_hashes(0, Purpose.GRADIENTS, step)

    def all_reduce_sum(self, values: Tensor, purpose: Purpose, step: int) -> Tensor:
        """Add up a small tensor over the ranks, on its device; all ranks get the same bits."""
        if not values.is_cpu or (self.num_ranks - 1) * values.nbytes <= DIRECT_BYTES:
            # The order of addition is that of the ranks, on all of them.
            return self.all_gather(values.contiguous(), purpose, step).sum(dim=0)
        with self.timed(purpose, step):
            dist.all_reduce(values, group=self.control_group)
            self._count(*all_reduce_traffic(values.nbytes, self.num_ranks))
        return values

    def _release(self) -> list[object]:
        self._control = None
        return super()._release()

    def _start_small_gather(self, mine: Tensor, gathered: Tensor, step: int) -> InFlight:
        # An all-to-all of copies, which with gloo takes one turn instead of n − 1.
        copies = mine.expand_as(gathered).contiguous()
        return self._native(dist.all_to_all_single, gathered, copies, self.control_group, step)

    def _native(
        self,
        collective: Callable[..., dist.Work],
        output: Tensor | list[Tensor],
        source: Tensor | list[Tensor],
        group: dist.ProcessGroup,
        step: int,
    ) -> InFlight:
        """Start a collective that sends an n-th of the larger of its two arguments to each other rank."""
        pending = InFlight(step=step, on_device=group is not self.control_group)
        pending.works.append(collective(output, source, group=group, async_op=True))
        self._in_flight.append(pending)
        sizes = (
            x.nbytes // self.num_ranks if isinstance(x, Tensor) else x[0].nbytes
            for x in (output, source)
        )
        self._count((self.num_ranks - 1) * max(sizes), self.num_ranks - 1)
        return pending

    def _start(
        self, send: Mapping[int, Tensor], receive: Mapping[int, Tensor], step: int, tag: int = 0
    ) -> InFlight:
        """Start point-to-point messages; this rank's own entries are passed over."""
        # Each rank begins with its successor, so that not all send to rank 0 first.
        others = [(self.rank + shift) % self.num_ranks for shift in range(1, self.num_ranks)]
        outgoing = {peer: [send[peer]] for peer in others if peer in send}
        incoming = {peer: [receive[peer]] for peer in others if peer in receive}
        pending = InFlight(step=step, on_device=bool(outgoing or incoming) and not self._is_gloo)
        self._in_flight.append(pending)
        self._count(sum(tensor.nbytes for (tensor,) in outgoing.values()), len(outgoing))
        pending.works += start_messages(outgoing, incoming, self.group, tag)
        return pending

    def _finish(self, pending: InFlight, *, block: bool = True) -> None:
        if block and pending.on_device:
            self._wait(pending)
        else:
            pending.wait()
        self._in_flight.remove(pending)

    def _check(self, metadata: Tensor) -> None:
        # Every rank has the metadata of all, so if one raises, all do; only the first three must agree.
        if bool((metadata[:, :3] == metadata[self.rank, :3]).all()):
            return
        rows = dict(zip(self.ranks, metadata.tolist(), strict=True))
        me = self.ranks[self.rank]
        places = {rank: place(p, at) for rank, (p, at, *_) in rows.items()}
        if not self.is_level:
            self.abort()
        if len(set(places.values())) > 1:
            raise_out_of_sync(self, places.values())
        others = [rank for rank, row in rows.items() if row[2] != rows[me][2]]
        raise_together(
            self,
            f"Rank {me} differs in its parameters (number, shape or order) or number of micro-batches from "
            f"ranks {others}, in {places[me]}. Build the same model, unfreeze the same layers and use the "
            "same number of batches on all ranks.",
        )


def payload_tag(purpose: Purpose, step: int, layout: int) -> int:
    """Return a tag of this exchange alone: a payload of another could be longer than the buffer that receives it."""
    return 1 + short_hash(f"{purpose} {step} {layout}".encode()) % 2**30
