"""A lighthouse and replicas on simulated hosts or on loopback, and the journal in which they note what happens."""

from __future__ import annotations

import ctypes
import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sysconfig
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import torch

from benchmarks._shared import markdown, publish
from benchmarks.netlab.launch import ROOT
from benchmarks.netlab.network import INTERFACE, Command, Network, inside, running
from lightning_sgd._system.processes import START_METHOD

if TYPE_CHECKING:
    from multiprocessing.process import BaseProcess

Row: TypeAlias = dict[str, Any]
PROCESSES: Any = multiprocessing.get_context(START_METHOD)
LIGHTHOUSE_PORT = 29510
NOBODY = "02:00:00:00:00:00"
"""A MAC address that no host has."""
PR_SET_PDEATHSIG = 1


class Journal:
    """A file of JSON lines that all processes append to, and that is complete even after SIGKILL."""

    def __init__(self, folder: Path, replica: int | None = None) -> None:
        self.file, self.replica = folder / "journal.jsonl", replica
        self.file.touch()

    def write(self, kind: str, **fields: Any) -> None:
        """Add an entry. The monotonic clock is the same in all processes."""
        entry = {"time": time.monotonic(), "replica": self.replica, "pid": os.getpid()}
        with self.file.open("a", encoding="utf-8") as file:
            file.write(json.dumps({**entry, "kind": kind, **fields}) + "\n")

    def read(self, kind: str | None = None) -> list[Row]:
        """Return the entries so far, or those of one kind."""
        *lines, _ = self.file.read_text(encoding="utf-8").split("\n")
        return [json.loads(line) for line in lines if not kind or f'"kind": "{kind}"' in line]


def select(entries: Sequence[Row], **fields: Any) -> list[Row]:
    """Return the entries that have the given values."""
    return [entry for entry in entries if fields.items() <= entry.items()]


def wait_until(condition: Callable[[], object], what: str, seconds: float = 120.0) -> None:
    """Poll the condition, and raise ``TimeoutError`` if it does not come true."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"Waited {seconds:.0f} s for {what}.")
        time.sleep(0.2)


class Lab:
    """One host per replica, and a last one for the lighthouse. Logs and the journal go to ``folder``."""

    def __init__(self, network: Network, folder: Path) -> None:
        self.network, self.folder, self.journal = network, folder, Journal(folder)
        self.num_replicas = network.num_hosts - 1
        self.lighthouse = f"http://{network.address(self.num_replicas)}:{LIGHTHOUSE_PORT}"
        self._isolated: set[int] = set()

    def start_lighthouse(self, min_replicas: int, *options: str) -> subprocess.Popen[bytes]:
        """Start torchft's server, and wait until it listens."""
        program = str(Path(sysconfig.get_path("scripts")) / "torchft_lighthouse")
        bind = self.lighthouse.removeprefix("http://")
        command = [program, "--bind", bind, "--min_replicas", str(min_replicas), *options]
        server = self.run(self.num_replicas, command, "lighthouse")
        sockets = Path(f"/proc/{server.pid}/net/tcp")
        port = f":{int(bind.split(':')[1]):04X} "
        wait_until(lambda: port in sockets.read_text(encoding="utf-8"), "the lighthouse")
        return server

    def run(self, host: int, command: Command, name: str) -> subprocess.Popen[bytes]:
        """Start a program on a host."""
        with (self.folder / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                self._on_host(host, command),
                cwd=ROOT,
                env={**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C is for the lab, which ends them
            )

    def fork(self, replica: int, function: Callable[..., None], *args: Any) -> BaseProcess:
        """Call ``function(lab, replica, *args)`` on the replica's host, in a process that needs no imports."""
        # Freed memory that the child inherited and reused would be missing from its peak.
        ctypes.CDLL(None).malloc_trim(0)
        process: BaseProcess = PROCESSES.Process(target=self._enter, args=(replica, function, args))
        process.start()
        return process

    def _on_host(self, host: int, command: Command) -> Command:
        return inside(self.network.hosts[host], command)

    def _move_to_host(self, replica: int) -> None:
        with Path("/run/netns", self.network.hosts[replica]).open("rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"Cannot enter {namespace.name}")

    def _enter(self, replica: int, function: Callable[..., None], args: Sequence[Any]) -> None:
        self._move_to_host(replica)
        with (self.folder / f"replica{replica}.log").open("ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        self.journal.replica = replica
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        torch.set_num_threads(1)
        function(self, replica, *args)

    def set_link(self, replica: int, state: str) -> None:
        """Set the switch's port of a replica ``down`` or ``up``, like pulling or plugging its cable."""
        command = ["ip", "-n", self.network.switch, "link", "set", f"port{replica}", state]
        subprocess.run(command, check=True)

    def set_isolated(self, replica: int, is_isolated: bool) -> None:
        """Silently drop all packets between a replica and its peers, or stop that. It still reaches the lighthouse."""
        self._isolated = self._isolated | {replica} if is_isolated else self._isolated - {replica}
        for peer in set(range(self.num_replicas)) - self._isolated - {replica}:
            for source, target in ((replica, peer), (peer, replica)):
                entry = f"{self.network.address(target)} dev {INTERFACE}"
                change = f"replace {entry} lladdr {NOBODY}" if is_isolated else f"delete {entry}"
                command = f"ip -n {self.network.hosts[source]} neighbor {change}"
                subprocess.run(command.split(), check=True)


class LoopbackLab(Lab):
    """A lab that needs no root: it has no hosts and no links to cut, and callers end what they start."""

    def __init__(self, folder: Path, num_replicas: int, port: int) -> None:
        self.folder, self.journal, self.num_replicas = folder, Journal(folder), num_replicas
        self.lighthouse = f"http://127.0.0.1:{port}"

    def _on_host(self, host: int, command: Command) -> Command:
        return command

    def _move_to_host(self, replica: int) -> None:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _clear(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for pattern in ("*.log", "*.jsonl", "*.ckpt", "*.pt", "armed"):
        for file in folder.glob(pattern):
            file.unlink()


@contextmanager
def open_lab(
    folder: Path, num_replicas: int, rate: str | None = None, latency: float = 0.0
) -> Iterator[Lab]:
    """Build the hosts and clear the folder's logs; afterwards remove the hosts with all that runs on them."""
    _clear(folder)
    network = Network(f"sgdelastic{os.getpid()}-{folder.name}", num_replicas + 1, latency)
    with running(network, rate):
        yield Lab(network, folder)


@contextmanager
def open_loopback(folder: Path, num_replicas: int) -> Iterator[Lab]:
    """Clear the folder's logs, and reserve a port for the lighthouse."""
    _clear(folder)
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield LoopbackLab(folder, num_replicas, holder.getsockname()[1])


def save(output: Path, name: str, rows: Sequence[Row], shown: Sequence[Row]) -> None:
    """Write the raw rows as JSON, and write and print the Markdown table whose rows are ``shown``."""
    output.mkdir(parents=True, exist_ok=True)
    raw = ",\n".join(json.dumps(row) for row in rows)
    (output / f"elastic_{name}.json").write_text(f"[\n{raw}\n]\n", encoding="utf-8")
    publish(output / f"elastic_{name}.md", markdown([shown[0], *(row.values() for row in shown)]))
