"""Where this host listens, and which other replicas it can connect to."""

from __future__ import annotations

import ipaddress
import socket
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from threading import Thread
from urllib.parse import urlsplit

PROBE_SECONDS = 2.0
RETRY_SECONDS = 0.5


def own_address(url: str) -> str:
    """Return the address from which this host reaches the lighthouse; its name often resolves to loopback."""
    parts = urlsplit(url)
    found = socket.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_DGRAM)
    family, kind, _, _, target = min(found, key=lambda each: each[0] != socket.AF_INET)
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # only looks up the route
        return str(probe.getsockname()[0])


def listen_on(address: str) -> socket.socket:
    """Open a free port on one address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, 0), family=family)


def is_loopback(store: str) -> bool:
    """Tell whether only its own host can reach a store.

    Example:
        >>> is_loopback("127.0.1.1:4000"), is_loopback("::1:4000"), is_loopback("10.0.0.1:4000")
        (True, True, False)
    """
    return bool(store) and ipaddress.ip_address(store.rpartition(":")[0]).is_loopback


def accepts(store: str) -> bool:
    """Tell whether a TCP connection to a store succeeds."""
    host, _, port = store.rpartition(":")
    try:
        socket.create_connection((host, int(port)), PROBE_SECONDS).close()
    except OSError:
        return False
    return True


class Probes:
    """Tells a network partition from a slow peer after a failure, and notices in the background when it ends.

    Attributes:
        unreachable: The stores that accept no connection from this rank.
    """

    def __init__(self) -> None:
        self.unreachable: set[str] = set()

    def check(self, stores: Iterable[str]) -> None:
        """Try to connect to some stores at the same time."""
        new = list(set(stores) - self.unreachable)
        with ThreadPoolExecutor(len(new) or 1) as pool:
            for store, is_reachable in zip(new, pool.map(accepts, new), strict=True):
                if not is_reachable:
                    self.unreachable.add(store)
                    Thread(target=self._retry, args=[store], daemon=True).start()

    def retain(self, stores: Iterable[str]) -> None:
        """Forget all other stores."""
        self.unreachable &= set(stores)

    def _retry(self, store: str) -> None:
        while store in self.unreachable and not accepts(store):
            time.sleep(RETRY_SECONDS)
        self.unreachable.discard(store)
