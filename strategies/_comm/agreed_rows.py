"""Gather a row from every rank on every rank, the same rows on all honest ones, whatever the others do."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor
from torch.distributed.constants import default_pg_timeout

from lightning_sgd._inputs.validation import expect, warn_at_user_line
from lightning_sgd.functional.robust.oral_messages import (
    ABSENT,
    Path,
    agreed_value,
    count_paths,
    paths,
)
from lightning_sgd.strategies._comm.all_to_all import UNKNOWN, AllToAll
from lightning_sgd.strategies._comm.collectives import OUT_OF_SYNC, Purpose, place
from lightning_sgd.strategies._comm.connections import Connections, Header
from lightning_sgd.strategies._comm.failures import ExchangeError

if TYPE_CHECKING:
    from datetime import timedelta

    from torch.distributed import ProcessGroup

DIGEST_BYTES = 32
"""Of SHA-256: nobody can find two rows with the same digest."""

MAX_DIGESTS = 10**6
"""Per rank and gather; so many take seconds of CPU time."""


class AgreedRows(AllToAll):
    """Adds a gather that a few ranks cannot break: not by silence, by messages of any kind, or by several answers.

    Every rank sends its row to all others. Then they repeat to each other the digests of what they have received, once
    for each rank that may lie, and majorities decide which row, if any, counts as that of a rank. A rank that has not
    got this row gets it from those that have. All honest ranks end with the same rows if fewer than a third lie, and
    all are equally far to within a share of the timeout.

    Cost per rank for rows of b bytes on n ranks, of which f may lie: (n − 1)b bytes and the digests, f + 1 round trips,
    and one pass over all rows for their digests.

    Args:
        timeout: For a whole gather. Each of its f + 2 rounds has an equal share: who is later is left out from then on.
        num_liars: Number of ranks that may lie [f].
        group: The ranks to connect. Default: all ranks.
        device: The device of this rank. Default: the CPU.
    """

    def __init__(
        self,
        timeout: timedelta | None,
        num_liars: int,
        *,
        group: ProcessGroup | None = None,
        device: torch.device | None = None,
    ) -> None:
        super().__init__(timeout, group=group, device=device)
        self.seconds = (timeout or default_pg_timeout).total_seconds()
        self.num_liars = num_liars
        self.connections = Connections(self.rank, self.num_ranks, self.store, self.seconds)
        self._rows = np.empty((0, 0), np.uint8)
        self._accused: set[int] = set()
        self._begin = 0.0

    def agreed_rows(
        self, row: Tensor, purpose: Purpose, step: int, layout: int = 0
    ) -> tuple[Tensor, list[int]]:
        """Gather bytes, equally many from all ranks, which must call this together.

        Args:
            row: CPU vector of bytes.
            purpose: The same on all ranks.
            step: Optimizer steps so far; the same on all ranks.
            layout: Hash of what the bytes mean; the same on all ranks.

        Returns:
            Tensor of shape (n, len(row)), valid until the next call, and the ranks whose rows are missing: they sent
            none, or not the same to all.

        Raises:
            ExchangeError: If more ranks are lost than may lie.
        """
        if self._rows.shape != (self.num_ranks, len(row)):
            self._rows = np.empty((self.num_ranks, len(row)), np.uint8)
        self._rows[self.rank] = row.numpy()
        header = Header(0, purpose, step, layout, 0)
        with self.timed(purpose, step):
            self._begin = time.monotonic()
            mine = self._rows[self.rank].data
            others = [rank for rank in range(self.num_ranks) if rank != self.rank]
            into = {rank: self._rows[rank].data for rank in others}
            self._swap(dict.fromkeys(others, mine), into, header, 1)
            heard = self._repeat_digests(header)
            agreed = [
                agreed_value(heard, (rank,), self.num_ranks, self.num_liars)
                for rank in range(self.num_ranks)
            ]
            self._repair(heard, agreed, header)
        self._accuse(heard, agreed, step)
        return torch.from_numpy(self._rows), [r for r, digest in enumerate(agreed) if not digest]

    def _swap(
        self,
        send: Mapping[int, memoryview],
        receive: Mapping[int, memoryview],
        header: Header,
        number: int,
    ) -> None:
        """Carry out one of the rounds, which are numbered from 1."""
        deadline = self._begin + number * self.seconds / (self.num_liars + 2)
        self.connections.swap(send, receive, header, deadline)
        self._count(sum(content.nbytes for content in send.values()), len(send))
        if len(self.connections.lost) > self.num_liars:
            self._give_up(place(header.purpose, header.step))

    def _give_up(self, where: str) -> None:
        reasons = " ".join(f"Rank {r} {why}." for r, why in sorted(self.connections.lost.items()))
        self.abort()
        raise ExchangeError(
            f"Rank {self.rank} has lost more ranks than the {self.num_liars} that may be faulty, in the exchange of "
            f"{where}. {reasons} {self.failure_reports.collect(where)}"
        )

    def _repeat_digests(self, header: Header) -> dict[Path, bytes]:
        """Exchange what was received, and what others say that they have received, as digests by path."""
        heard: dict[Path, bytes] = {
            (rank,): ABSENT if rank in self.connections.lost else hashlib.sha256(row.data).digest()
            for rank, row in enumerate(self._rows)
        }
        for length in range(1, self.num_liars + 1):
            # Nobody repeats what it has said itself.
            told = {
                rank: [path for path in paths(self.num_ranks, length) if rank not in path]
                for rank in range(self.num_ranks)
            }
            mine = b"".join(heard[path].ljust(DIGEST_BYTES, b"\0") for path in told[self.rank])
            words = {rank: bytearray(len(mine)) for rank in told if rank != self.rank}
            into = {rank: memoryview(word) for rank, word in words.items()}
            self._swap(dict.fromkeys(words, memoryview(mine)), into, header, length + 1)
            for rank, word in [*words.items(), (self.rank, bytearray(mine))]:
                is_lost = rank in self.connections.lost
                for index, path in enumerate(told[rank]):
                    digest = bytes(word[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES])
                    heard[(*path, rank)] = ABSENT if is_lost or not any(digest) else digest
        return heard

    def _repair(self, heard: Mapping[Path, bytes], agreed: list[bytes], header: Header) -> None:
        """Send agreed rows to ranks that said that they lack them, and receive those that this rank lacks."""

        def lacks(rank: int, row: int) -> bool:
            word = heard[(row,)] if rank == self.rank else heard[row, rank]
            return bool(agreed[row]) and word != agreed[row]

        if self.num_liars == 0:
            return
        size = self._rows.shape[1]
        send = {}
        received = {}
        for other in range(self.num_ranks):
            rows = [row for row in range(self.num_ranks) if row not in (other, self.rank)]
            # Both sides find the same rows, because honest ranks told each other what they have.
            missing = [row for row in rows if lacks(other, row) and not lacks(self.rank, row)]
            if missing and other != self.rank:
                send[other] = self._rows[missing].reshape(-1).data
            wanted = [row for row in rows if lacks(self.rank, row) and not lacks(other, row)]
            if wanted and other != self.rank:
                received[other] = wanted, np.empty((len(wanted), size), np.uint8)
        into = {other: rows.reshape(-1).data for other, (_, rows) in received.items()}
        self._swap(send, into, header, self.num_liars + 2)
        for ranks, copies in received.values():
            for rank, copy in zip(ranks, copies, strict=True):
                if hashlib.sha256(copy.data).digest() == agreed[rank]:
                    self._rows[rank] = copy

    def _accuse(self, heard: Mapping[Path, bytes], agreed: list[bytes], step: int) -> None:
        """Warn once of each rank that this rank knows to have broken the exchange."""
        for rank in set(range(self.num_ranks)) - {self.rank} - self._accused:
            others = [other for other in range(self.num_ranks) if other != rank and self.num_liars]
            # Up to f ranks may claim anything about an honest one; this rank knows what it received itself.
            denied = sum(heard[rank, other] != agreed[rank] for other in others)
            why = self.connections.lost.get(rank)
            if why is None and (denied > self.num_liars or heard[(rank,)] != agreed[rank]):
                why = "sent different gradients to different ranks"
            if why is not None:
                self._accused.add(rank)
                warn_at_user_line(
                    f"Rank {rank} on host {self.connections.hosts[rank]} {why}, as rank {self.rank} saw after step "
                    f"{step}. Training continues, using only what this rank sends to a majority."
                )

    def gather_rows(self, mine: Tensor, purpose: Purpose, step: int, layout: int) -> Tensor:
        """Gather a vector from every rank on every rank; those that are missing are left out."""
        content, missing = self.agreed_rows(bytes_of(mine), purpose, step, layout)
        rows = content.view(mine.dtype).to(mine.device)
        return rows[[rank for rank in range(self.num_ranks) if rank not in missing]]

    def bytes_from(self, source: int, mine: Tensor, purpose: Purpose, step: int) -> Tensor | None:
        """Return a rank's vector of bytes; ``None`` if it is missing."""
        content, missing = self.agreed_rows(mine.cpu(), purpose, step, source)
        return None if source in missing else content[source].to(mine.device, copy=True)

    def gather_hashes(self, number: int, purpose: Purpose, step: int) -> list[int]:
        """Gather a hash from every rank on every rank; ``UNKNOWN`` for those that are missing."""
        content, missing = self.agreed_rows(bytes_of(torch.tensor([number])), purpose, step)
        numbers = content.view(torch.int64).flatten().tolist()
        return [UNKNOWN if rank in missing else number for rank, number in enumerate(numbers)]

    def abort(self, report: str = OUT_OF_SYNC) -> None:
        """Close all connections."""
        self.connections.close()
        super().abort(report)


def can_agree(num_ranks: int, num_liars: int) -> bool:
    """Tell whether :func:`check_agreement` accepts these numbers."""
    return 3 * num_liars < num_ranks and count_paths(num_ranks, num_liars) <= MAX_DIGESTS


def check_agreement(num_ranks: int, num_liars: int) -> None:
    """Raise if agreement among so many ranks is impossible, or needs more than ``MAX_DIGESTS`` digests."""
    f = num_liars
    n = num_ranks
    sharded = "use exchange='sharded', which trusts them to follow the protocol."
    remedy = f"Byzantine agreement is impossible with fewer than {3 * f + 1} ranks. Add ranks, or {sharded}"
    expect(3 * f < n, "num_byzantine", f"less than a third of {n} ranks", f, remedy)
    most = 0
    while most < f and count_paths(n, most + 1) <= MAX_DIGESTS:
        most += 1
    remedy = (
        f"With more, agreement exceeds the limit of {MAX_DIGESTS:,} digests per rank and step. Lower it, use fewer "
        f"ranks, or {sharded}"
    )
    expected = f"at most {most} with exchange='gathered' on {n} ranks"
    expect(f <= most, "num_byzantine", expected, f, remedy)


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor as a vector on the CPU."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
