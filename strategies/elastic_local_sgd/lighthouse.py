"""The connection to torchft's lighthouse: heartbeats, and requests for a quorum."""

from __future__ import annotations

import atexit
import os
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from threading import Event, Thread
from typing import Any, TypeVar
from urllib.parse import urlsplit
from weakref import WeakSet

from lightning.pytorch.utilities import rank_zero_info
from torch.distributed import TCPStore  # type: ignore[attr-defined]  # public, but not in its `__all__`

from lightning_sgd._inputs.validation import expect
from lightning_sgd.strategies.elastic_local_sgd.addresses import listen_on, own_address
from lightning_sgd.strategies.elastic_local_sgd.events import NAME
from lightning_sgd.strategies.elastic_local_sgd.roster import Member, Progress

T = TypeVar("T")

HEARTBEAT_INTERVAL = timedelta(milliseconds=250)
CONNECT_TIMEOUT = timedelta(seconds=2)

RENEWAL_SECONDS = 0.25
"""A renewed request is replaced after this time and a few round trips."""

EXIT_SECONDS = 6.0
"""After this time without heartbeats, a lighthouse with its default timeout no longer answers an open request."""

_pending: WeakSet[Future[Any]] = WeakSet()


def import_torchft() -> Any:
    """Import torchft, which is optional."""
    is_quiet = "RUST_LOG" not in os.environ
    os.environ.setdefault("RUST_LOG", "warn")  # read on import; it would log every connection
    try:
        import torchft.coordination
    except ImportError as error:
        raise ImportError(
            f"ElasticLocalSGDStrategy needs torchft, which cannot be imported ({error}). "
            "`pip install 'lightning-sgd[elastic]'` installs it on x86-64 Linux with Python 3.13 or older. "
            "Elsewhere it has no wheel: also run `pip install 'torchft==0.2.*'`, which needs Rust and protoc."
        ) from error
    finally:
        if is_quiet:
            del os.environ["RUST_LOG"]
    return torchft


def expect_url(url: str) -> None:
    """Raise unless this can be the URL of a lighthouse."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme == "http" and bool(parts.hostname) and bool(parts.port)
    except ValueError:
        is_valid = False
    remedy = "Use the host and port of `torchft_lighthouse`."
    expect(is_valid, "lighthouse", "a URL such as 'http://host:29510'", url, remedy)


def in_thread(call: Callable[[], T]) -> Future[T]:
    """Start a call that may never return, in a thread that does not keep the process alive."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    _pending.add(future)
    Thread(target=run, daemon=True).start()
    return future


@atexit.register
def _let_calls_return() -> None:
    # A native call that returns while the interpreter shuts down aborts the process.
    wait(list(_pending), EXIT_SECONDS)


class Lighthouse:
    """The client of one replica, on its rank 0. It connects with its first request.

    It uses torchft's coordination API. torchft's ``Manager`` listens on every interface, recovers the ranks of a
    replica from different peers, and cannot be used again after a timeout.

    Args:
        address: Where this replica's key-value store listens. Default: :func:`own_address`.
        name: Unique to this start of the replica.
        progress: Returns another value whenever training has advanced; called in a thread.
        hang_seconds: After so long without progress, heartbeats pause, and the lighthouse stops counting this replica.
    """

    def __init__(
        self,
        url: str,
        address: str | None,
        name: str,
        progress: Callable[[], object],
        hang_seconds: float,
    ) -> None:
        self.url = url
        self._address = address
        self._name = name
        self._progress = progress
        self._hang_seconds = hang_seconds
        self._api = import_torchft().coordination
        self._client: Any = None
        self._store: TCPStore | None = None
        self._is_asking = False
        self._closed = Event()

    @property
    def is_connected(self) -> bool:
        """Whether the lighthouse has ever answered."""
        return self._store is not None

    def request(self, member: Member, seconds: float) -> Future[dict[str, Any]]:
        """Ask for the next quorum, and get its unique ``token`` and its ``members`` for :func:`read_members`."""
        return in_thread(lambda: self._quorum(member, seconds))

    def rename(self) -> None:
        """Ask under another name from now on; the lighthouse waits for nobody once the last quorum's names are back."""
        self._name += "+"

    def _quorum(self, member: Member, seconds: float) -> dict[str, Any]:
        store = self._store or self._connect()
        data = asdict(member) | {"store": f"{store.host}:{store.port}"}
        ask = partial(self._client.quorum, self._name, step=member.progress.step, data=data)
        self._is_asking = True
        try:
            is_renewed = member.request == "renewed"
            quorum = self._renew(ask, seconds) if is_renewed else ask(timedelta(seconds=seconds))
        finally:
            self._is_asking = False
        # Not `quorum_id`, which repeats after a restart of the lighthouse.
        token = f"{quorum.created.seconds}.{quorum.created.nanos:09}"
        return {"token": token, "members": [each.data for each in quorum.participants]}

    def _renew(self, ask: Callable[[timedelta], Any], seconds: float) -> Any:
        """Keep a request young, because the lighthouse counts its join timeout from the oldest one."""
        deadline = time.monotonic() + seconds
        while (began := time.monotonic()) < deadline and not self._closed.is_set():
            self._client.heartbeat(self._name, CONNECT_TIMEOUT)
            round_trip = time.monotonic() - began
            with suppress(TimeoutError):
                return ask(timedelta(seconds=RENEWAL_SECONDS + 2 * round_trip))
        raise TimeoutError("no quorum")

    def _connect(self) -> TCPStore:
        self._client = self._api.LighthouseClient(self.url, CONNECT_TIMEOUT)
        listener = listen_on(self._address or own_address(self.url))
        host, port = listener.getsockname()[:2]
        self._store = TCPStore(
            host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        in_thread(self._send_heartbeats)
        return self._store

    def _send_heartbeats(self) -> None:
        seen = None
        since = time.monotonic()

        def is_alive() -> bool:
            nonlocal seen, since
            if (progress := self._progress()) != seen or self._is_asking:
                seen = progress
                since = time.monotonic()
            return time.monotonic() - since < self._hang_seconds

        interval = HEARTBEAT_INTERVAL.total_seconds()
        while not self._closed.is_set():
            if is_alive():
                with suppress(OSError, RuntimeError), self._heartbeats(name := self._name):
                    while name == self._name and is_alive() and not self._closed.wait(interval):
                        pass
                    if not is_alive():
                        rank_zero_info(
                            f"{NAME}: this replica has run no batch for {self._hang_seconds:g} s. It counts as hung, "
                            "and the others do not wait for it until it continues."
                        )
            self._closed.wait(interval)

    @contextmanager
    def _heartbeats(self, name: str) -> Iterator[None]:
        # Only for its heartbeats, which need no GIL. Nobody connects to it.
        server = self._api.ManagerServer(
            replica_id=name,
            lighthouse_addr=self.url,
            hostname="127.0.0.1",
            bind="127.0.0.1:0",
            store_addr="",
            world_size=1,
            heartbeat_interval=HEARTBEAT_INTERVAL,
            connect_timeout=CONNECT_TIMEOUT,
            quorum_retries=0,
        )
        try:
            yield
        finally:
            server.shutdown()

    def close(self) -> None:
        """Stop the heartbeats, so that the lighthouse stops waiting for this replica."""
        self._closed.set()
        self._client = None
        self._store = None


def read_members(quorum: Mapping[str, Any]) -> list[Member]:
    """Return the replicas of a quorum, without other programs that use the same lighthouse."""
    fields = Member.__dataclass_fields__.keys()
    return [
        Member(**data | {"progress": Progress(*data["progress"])})
        for data in quorum["members"]
        if data and data.keys() == fields
    ]
