"""Instruments inside a replica: they note steps and phases in the journal, and set off a fault at the right moment."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning.pytorch import Callback, Trainer

from benchmarks.netlab.network import INTERFACE
from lightning_sgd.strategies.elastic_local_sgd.coordinator import Coordinator
from lightning_sgd.strategies.elastic_local_sgd.link import Link
from lightning_sgd.strategies.elastic_local_sgd.prefetch import Prefetch, Sender
from lightning_sgd.strategies.elastic_local_sgd.recovery import Recovery

if TYPE_CHECKING:
    from .lab import Journal, Lab

SIGNALS = {"SIGKILL": signal.SIGKILL, "SIGSTOP": signal.SIGSTOP}


def bytes_moved() -> int:
    """Return what this host has sent and received, with headers."""
    counters = Path("/proc/self/net/dev").read_text(encoding="utf-8").partition(f"{INTERFACE}:")[2]
    fields = counters.split()
    return int(fields[0]) + int(fields[8])


@dataclass(frozen=True)
class Trap:
    """A fault that hits once, in the first replica to reach the phase after the lab has created the file ``armed``.

    Attributes:
        lab: Where it happens.
        kind: ``SIGKILL``, ``SIGSTOP`` or ``partition``.
        phase: When it happens.
        num_bytes: How much the victim sends and receives in that phase before.
    """

    lab: Lab
    kind: str
    phase: str
    num_bytes: int

    def claim(self, phase: str) -> bool:
        """Tell whether this process is the victim, and this is the moment."""
        try:
            if phase == self.phase:
                (self.lab.folder / "armed").unlink()
        except FileNotFoundError:
            return False
        return phase == self.phase

    def spring(self, current_phase: Callable[[], str | None]) -> None:
        """Wait for the bytes, then hit this replica and note the phase that it really was in."""
        start, journal = bytes_moved(), self.lab.journal
        while bytes_moved() - start < self.num_bytes:
            time.sleep(0.002)
        if self.kind == "partition":
            assert journal.replica is not None
            self.lab.set_link(journal.replica, "down")
        journal.write("fault", phase=current_phase(), num_bytes=bytes_moved() - start)
        if self.kind in SIGNALS:
            os.kill(os.getpid(), SIGNALS[self.kind])


class Probe(Callback):
    """Notes steps, commits, recoveries and broken connections, and stretches each step to at least ``seconds``.

    It patches the strategy's classes for the rest of the process.
    """

    def __init__(self, journal: Journal, seconds: float, trap: Trap | None = None) -> None:
        self.journal, self.seconds, self.trap = journal, seconds, trap
        self.phases: dict[int, str | None] = {}  # by thread
        self._watch(Link, "all_reduce_mean", "exchange")
        self._watch(Link, "start_packed", "exchange")
        self._watch(Link, "connect", "reconfiguration")
        self._watch(Link, "vote", "vote")
        _wrap(Prefetch, "_run", self._prefetch)
        _wrap(Sender, "send", self._snapshot)
        _wrap(Coordinator, "meet", self._meet)
        _wrap(Recovery, "run", self._recover)
        _wrap(Recovery, "load", self._load)
        _wrap(Coordinator, "_commit", self._commit)

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        """Note the number of the step that begins, from 1."""
        self.end = time.monotonic() + self.seconds
        self.journal.write("step", step=trainer.global_step + 1)

    def on_after_backward(self, *_: Any) -> None:
        """Wait before the optimizer step, as for an accelerator."""
        with self._in_phase("compute"):
            time.sleep(max(0.0, self.end - time.monotonic()))

    @contextmanager
    def _in_phase(self, phase: str, link: Link | None = None) -> Iterator[None]:
        key = threading.get_ident()
        self.phases[key] = phase
        was_connected = link is not None and (bool(link.group) or phase == "reconfiguration")
        if self.trap is not None and self.trap.claim(phase):
            thread = threading.Thread(
                target=self.trap.spring, args=[lambda: self.phases[key]], daemon=True
            )
            thread.start()
            if not self.trap.num_bytes:
                thread.join()
        try:
            yield
        finally:
            self.phases[key] = None
            if link is not None and was_connected and not link.group:
                self.journal.write("broken", phase=phase)

    def _watch(self, owner: type, name: str, phase: str) -> None:
        def watched(original: Callable[..., Any], link: Link, *args: Any, **kwargs: Any) -> Any:
            if threading.current_thread() is not threading.main_thread():
                return original(link, *args, **kwargs)
            with self._in_phase(phase, link):
                return original(link, *args, **kwargs)

        _wrap(owner, name, watched)

    def _prefetch(self, original: Callable[..., bool], prefetch: Prefetch, *args: Any) -> bool:
        start, before = time.monotonic(), bytes_moved()
        role = "source" if isinstance(prefetch, Sender) else "joiner"
        with self._in_phase(f"recovery, {role}"):
            is_done = original(prefetch, *args)
        kind, num_bytes = "pass" if is_done else "interrupted", bytes_moved() - before
        self.journal.write(kind, phase=f"recovery, {role}", start=start, num_bytes=num_bytes)
        return is_done

    def _snapshot(self, original: Callable[..., None], *args: Any) -> None:
        start = time.monotonic()
        original(*args)
        self.journal.write("snapshot", start=start)

    def _meet(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        start = time.monotonic()
        action = original(*args, **kwargs)
        self.journal.write("met", start=start, action=action, size=len(args[0].events.members))
        return action

    def _recover(
        self,
        original: Callable[..., Any],
        recovery: Recovery,
        wave: dict[int, int],
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        rank, start, before = recovery.link.rank, time.monotonic(), bytes_moved()
        role = "joiner" if rank in wave else "source" if rank in wave.values() else "bystander"
        with self._in_phase(f"recovery, {role}", recovery.link):
            state = original(recovery, wave, *args, **kwargs)
        self.journal.write("transfer", role=role, start=start, num_bytes=bytes_moved() - before)
        return state

    def _load(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        extra = original(*args, **kwargs)
        self.journal.write("recovered")
        return extra

    def _commit(self, original: Callable[..., None], coordinator: Coordinator, *args: Any) -> None:
        original(coordinator, *args)
        roster = args[-1]
        if roster.action in ("round", "end"):
            step, size = coordinator.model.replica.num_steps, len(roster.members)
            self.journal.write("commit", step=step, size=size, action=roster.action)


def _wrap(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))
