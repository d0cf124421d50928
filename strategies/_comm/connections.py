"""Connections between all ranks over which no rank can end another one.

gloo ends the process of a rank that is sent more bytes than it expects. Here a rank reads as many as it expects, closes
the connection to a rank that sends anything else, and goes on with the others.
"""

from __future__ import annotations

import os
import selectors
import socket
import struct
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from secrets import token_bytes
from typing import NamedTuple

from torch.distributed.distributed_c10d import PrefixStore, Store

from lightning_sgd.strategies._comm.failures import ExchangeError

TOKEN_BYTES = 16
"""Length of the secret by which a rank knows that a connection comes from another one, not from a stranger."""


class Header(NamedTuple):
    """What precedes each message, in 64 bits each; the receiver knows beforehand what it must be.

    Attributes:
        number: Messages so far on this connection.
        layout: Hash of shapes and types of the content.
        length: Bytes of the content.
    """

    number: int
    purpose: int
    step: int
    layout: int
    length: int


HEADER = struct.Struct(f"!{len(Header._fields)}Q")


class _Transfer:
    """One message to a rank and one from it, as far as they have got."""

    def __init__(self, header: Header, content: memoryview | None, into: memoryview | None) -> None:
        self.header = bytearray(HEADER.size)
        self.expected = b""
        self.outgoing: list[memoryview] = []
        self.incoming: list[memoryview] = []
        if content is not None:
            packed = HEADER.pack(*header._replace(length=content.nbytes))
            self.outgoing = [memoryview(packed), content]
        if into is not None:
            self.expected = HEADER.pack(*header._replace(length=into.nbytes))
            self.incoming = [memoryview(self.header), into]

    @property
    def events(self) -> int:
        """What to wait for: that more can be read, or written."""
        reads = selectors.EVENT_READ if self.incoming else 0
        return reads | (selectors.EVENT_WRITE if self.outgoing else 0)

    def advance(self, connection: socket.socket, events: int) -> bool:
        """Read and write what is possible at once; return whether the message is the expected one so far."""
        if events & selectors.EVENT_WRITE:
            _advance(self.outgoing, connection.send)
        if events & selectors.EVENT_READ:
            _advance(self.incoming, connection.recv_into)
            # Compared before the content is read: a message of another length must not be taken for this one.
            return len(self.incoming) > 1 or self.header == self.expected
        return True


class Connections:
    """One connection to each other rank, for messages whose lengths the receiver knows.

    The start is trusted: addresses and secrets are exchanged in the store of the process group.

    Args:
        seconds: How long to wait for the other ranks at the start.

    Attributes:
        lost: Ranks whose connection is closed, each with the reason, to continue "Rank 3 …".
    """

    def __init__(self, rank: int, num_ranks: int, store: Store, seconds: float) -> None:
        self.rank = rank
        self.num_ranks = num_ranks
        self.lost: dict[int, str] = {}
        self._counts = dict.fromkeys(range(num_ranks), 0)
        self._sockets: dict[int, socket.socket] = {}
        store = PrefixStore("lightning_sgd/connections", store)
        # The store outlives a training; all ranks have had as many before this one.
        store = PrefixStore(str(store.add(f"trainings/{rank}", 1)), store)
        family, address, is_local = _own_address()
        secret = token_bytes(TOKEN_BYTES)
        interface = address if is_local else ""
        with socket.create_server((interface, 0), family=family, backlog=num_ranks) as door:
            port = door.getsockname()[1]
            store.set(str(rank), f"{secret.hex()} {port} {address} {socket.gethostname()}")
            entries = [store.get(str(other)).decode().split() for other in range(num_ranks)]
            self.hosts = [host for *_, host in entries]
            deadline = time.monotonic() + seconds
            for other, (token, its_port, its_address, _) in enumerate(entries[:rank]):
                self._sockets[other] = _connect(other, its_address, int(its_port), seconds)
                self._sockets[other].sendall(bytes.fromhex(token) + rank.to_bytes(8, "big"))
            while len(self._sockets) < num_ranks - 1:
                door.settimeout(max(0.01, deadline - time.monotonic()))
                self._admit(door.accept()[0], secret)
        for connection in self._sockets.values():
            connection.setblocking(False)
            # Small messages must not wait for the answer to an earlier one.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _admit(self, connection: socket.socket, secret: bytes) -> None:
        connection.settimeout(5.0)  # a stranger may say nothing
        greeting = b""
        with suppress(OSError):
            # Not `MSG_WAITALL`, which Windows rejects on a socket with a timeout.
            while len(greeting) < TOKEN_BYTES + 8:
                if not (part := connection.recv(TOKEN_BYTES + 8 - len(greeting))):
                    break
                greeting += part
        other = int.from_bytes(greeting[TOKEN_BYTES:], "big")
        is_expected = self.rank < other < self.num_ranks and other not in self._sockets
        if greeting[:TOKEN_BYTES] == secret and len(greeting) == TOKEN_BYTES + 8 and is_expected:
            self._sockets[other] = connection
        else:
            connection.close()

    def swap(
        self,
        send: Mapping[int, memoryview],
        receive: Mapping[int, memoryview],
        header: Header,
        deadline: float,
    ) -> None:
        """Send messages to some ranks while receiving others; close connections that fail.

        Args:
            send: Content by rank, at least one byte each.
            receive: Where the content from a rank goes; its length is the one that is accepted.
            header: Of the messages; number and length are filled in.
            deadline: When to give up, in seconds of ``time.monotonic``.
        """
        transfers = {}
        for other in (send.keys() | receive.keys()) - self.lost.keys():
            self._counts[other] += 1
            numbered = header._replace(number=self._counts[other])
            transfers[other] = _Transfer(numbered, send.get(other), receive.get(other))
        with selectors.DefaultSelector() as selector:
            for other, transfer in transfers.items():
                selector.register(self._sockets[other], transfer.events, other)
            while transfers and (left := deadline - time.monotonic()) > 0:
                for key, events in selector.select(left):
                    transfer = transfers[key.data]
                    other = key.data
                    if not self._advance(other, transfer, events) or not transfer.events:
                        selector.unregister(key.fileobj)
                        del transfers[other]
                        self._close_lost(other)
                    elif transfer.events != key.events:
                        selector.modify(key.fileobj, transfer.events, other)
        for other, transfer in transfers.items():
            whole = "sent nothing" if len(transfer.incoming) > 1 else "sent too little"
            self.lose(
                other, f"{whole} in time" if transfer.incoming else "accepted no data in time"
            )

    def _advance(self, other: int, transfer: _Transfer, events: int) -> bool:
        """Advance a transfer, and return whether the rank can be talked to any more."""
        try:
            if transfer.advance(self._sockets[other], events):
                return True
            self.lost[other] = _difference(transfer.header, transfer.expected)
        except BlockingIOError:
            return True
        except OSError:
            self.lost[other] = "closed its connection"
        return False

    def lose(self, other: int, why: str) -> None:
        """Close the connection to a rank for good."""
        self.lost.setdefault(other, why)
        self._close_lost(other)

    def _close_lost(self, other: int) -> None:
        if other in self.lost and other in self._sockets:
            self._sockets.pop(other).close()

    def close(self) -> None:
        """Close all connections."""
        for other in list(self._sockets):
            self.lose(other, "is not needed any more")


def _advance(parts: list[memoryview], move: Callable[[memoryview], int]) -> None:
    while parts:
        if len(parts[0]):
            count = move(parts[0])
            if count == 0:
                raise ConnectionError
            parts[0] = parts[0][count:]
        if len(parts[0]):
            return
        del parts[0]
        if parts:  # between header and content the caller looks at the header
            return


def _difference(found: bytearray, expected: bytes) -> str:
    """Say how a message differs from what was expected, to continue "Rank 3 …"."""
    sent, wanted = Header(*HEADER.unpack(found)), Header(*HEADER.unpack(expected))
    if sent.number != wanted.number:
        return "skipped or repeated a message, or sent more or fewer bytes than it had announced"
    if (sent.purpose, sent.step) != (wanted.purpose, wanted.step):
        return f"is out of sync: after {sent.step} steps instead of {wanted.step}, or in another exchange"
    if sent.layout != wanted.layout:
        return "has different parameters (number, shape, dtype or order)"
    return f"sent {sent.length} bytes instead of {wanted.length}"


def _connect(other: int, address: str, port: int, seconds: float) -> socket.socket:
    try:
        return socket.create_connection((address, port), seconds)
    except OSError as error:
        raise ExchangeError(
            f"Rank {other} cannot be reached at {address}, port {port}: {error}. Allow the training hosts to "
            "connect to each other on all ports, or set exchange='sharded'."
        ) from None


def _own_address() -> tuple[socket.AddressFamily, str, bool]:
    """Return the address under which the other ranks reach this one, and whether all are on this host."""
    master = os.environ.get("MASTER_ADDR", "127.0.0.1")
    family, kind, _, _, address = socket.getaddrinfo(master, 9, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)  # sends nothing, and tells which of the host's addresses leads there
        own = str(probe.getsockname()[0])
    is_loopback = own.startswith("127.") or own == "::1"
    # On the host of the master the way to it is the loopback, but the others reach it by the master's name.
    is_local = master in ("127.0.0.1", "::1", "localhost")
    return family, (master if is_loopback else own), is_local
