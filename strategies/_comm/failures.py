"""Find out which rank is at fault when an exchange fails or is mismatched, and leave no rank waiting."""

from __future__ import annotations

import json
import re
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from threading import Event, Thread
from typing import NoReturn, Protocol

import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

MAX_NAMED = 8  # ranks or reports in a message
MAX_CHARACTERS = 2000  # of one report
NO_STORE = "Rank 0 does not answer: it failed, was stopped, or its host is unreachable."
EQUALLY_LONG = "Give every rank the same number of batches: a sampler that pads, drop_last, or limit_train_batches."

# The backends raise these as plain RuntimeErrors, which only their texts tell apart.
GLOO_ERRORS = "gloo", "Connection closed by peer", "Connection reset", "Timed out waiting"
NCCL_ERRORS = (
    r"NCCL [\w ]+ failed",
    "NCCL Async Error",
    "NCCL communicator was aborted",
    "NCCL operation timed out",
    "failed to get async error",
)


class ExchangeError(RuntimeError):
    """Communication between ranks failed; the message names the rank that caused it, where that is known."""


class Waiting(str):
    """The report of a rank that has not failed itself: the exchange that it could not finish."""

    __slots__ = ()


class FailureReports:
    """Reports of all ranks on what went wrong, in the key-value store of the process group.

    The store takes part in no collective and so still answers after a rank has failed, unless that rank hosts the
    store (rank 0, except with ``torchrun``). One rank reads all reports, and stores its diagnosis for the others.

    Args:
        seconds: How long to wait for the reports of other ranks.
    """

    def __init__(self, rank: int, num_ranks: int, store: Store, seconds: float = 2.0) -> None:
        self.rank = rank
        self.num_ranks = num_ranks
        self.seconds = seconds
        self.store = PrefixStore("lightning_sgd/failures", store)
        self._position = 0  # of this rank's report
        self._deadline = 0.0  # for the reports of the other ranks

    def publish(self, message: str) -> bool:
        """Store what happened on this rank, in words that continue "rank 3 …"; the first report counts.

        Returns:
            Whether the rank that hosts the store took it in time.
        """
        taken = Event()
        is_waiting = isinstance(message, Waiting)
        message = message[:MAX_CHARACTERS]

        def report() -> None:
            with suppress(Exception):  # that rank may be gone
                if is_waiting:
                    self.store.add("waiting", 1)
                if is_first := self.store.add(f"count/{self.rank}", 1) == 1:
                    self.store.set(f"report/{self.rank}", message)
                    self.store.append("all", f"{json.dumps([self.rank, message, is_waiting])}\n")  # type: ignore[attr-defined]  # not in torch's stubs
                self._position = self.store.add("count", 1)
                self.store.add("ranks", int(is_first))
                self._deadline = time.monotonic() + self.seconds
                taken.set()

        # In a thread, because the store waits for its host without a limit, also where that stands still.
        thread = Thread(target=report, daemon=True)
        thread.start()
        thread.join(self.seconds)
        return taken.is_set()

    def count(self) -> int:
        """Return how often ranks have reported so far, in one request."""
        return self.store.add("count", 0)

    def linger(self) -> None:
        """Keep rank 0, which may host the store, alive until the others have failed too and know why."""
        if self.rank == 0:
            with suppress(Exception):
                self._wait_for_reports()
                # Each of them waits for the reports, then for the diagnosis, and may then have to make it.
                poll(lambda: self.store.add("waiting", 0) <= 0, 3 * self.seconds)

    def collect(self, place: str) -> str:
        """Report a failed exchange, such as "round after step 12", wait for the others, and return the diagnosis."""
        # The own report first, because other ranks wait for it.
        if not self.publish(Waiting(place)):
            return NO_STORE
        try:
            diagnosis = self._diagnosis()
            self.store.add("waiting", -1)
        # Any error: torch has no one type of error for a store that is gone.
        except Exception:
            return NO_STORE
        self.linger()
        return diagnosis

    def _wait_for_reports(self) -> bool:
        seconds = self._deadline - time.monotonic()
        return poll(lambda: self.store.add("ranks", 0) >= self.num_ranks, seconds)

    def _diagnosis(self) -> str:
        """Reuse a diagnosis that covers this rank's report, or all if all have reported; else claim and make one."""
        needed = self.count() if self._wait_for_reports() else self._position
        claim = ""
        mine = f"{self.count()} by {self.rank}"
        while not claim or int(claim.split(maxsplit=1)[0]) < needed:
            claim = self.store.compare_set("claim", claim, mine).decode()
        if claim == mine or not poll(lambda: self.store.check([claim]), self.seconds):
            lines = map(json.loads, self.store.get("all").splitlines())
            reports = {rank: Waiting(text) if waits else text for rank, text, waits in lines}
            self.store.set(claim, diagnose({r: reports.get(r) for r in range(self.num_ranks)}))
        return self.store.get(claim).decode()

    def read(self, rank: int) -> str | None:
        """Return the report of a rank, or ``None`` if there is none."""
        key = f"report/{rank}"
        return self.store.get(key).decode() if self.store.check([key]) else None


def poll(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether a condition becomes true in time; pauses grow with the wait, from 5 ms to a second."""
    begin = time.monotonic()
    while not (is_met := condition()) and (waited := time.monotonic() - begin) < seconds:
        time.sleep(min(max(waited / 4, 0.005), 1.0, seconds - waited))
    return is_met


def diagnose(reports: Mapping[int, str | None]) -> str:
    """Say which ranks failed; else which do not answer (``None``); else which are in another exchange.

    Example:
        >>> diagnose({0: Waiting("round after step 3"), 1: "raised ValueError: no such file"})
        'Rank 1 raised ValueError: no such file.'
        >>> diagnose({0: Waiting("round after step 3"), 1: None, 2: None})
        'Ranks 1, 2 do not answer: killed, stopped, or unreachable.'
    """
    failed = {rank: x for rank, x in reports.items() if x and not isinstance(x, Waiting)}
    silent = [rank for rank, report in reports.items() if report is None]
    # An error on one rank is the cause; that the others could not finish only follows from it.
    if failed:
        return " ".join(f"{who.capitalize()} {report}." for who, report in _grouped(failed))
    if silent:
        verb = "does" if len(silent) == 1 else "do"
        return f"{_named(silent).capitalize()} {verb} not answer: killed, stopped, or unreachable."
    places = {rank: report for rank, report in reports.items() if report}
    if len(set(places.values())) > 1:
        return describe_mismatch(places)
    return "Every rank still answers: the network between them failed, or was too slow."


def describe_mismatch(places: Mapping[int, str]) -> str:
    """Say in which exchange each rank is, and what usually causes that."""
    ranks = "; ".join(f"{who}: {place}" for who, place in _grouped(places))
    return f"The ranks are out of sync: {ranks}. {EQUALLY_LONG}"


def _grouped(texts: Mapping[int, str]) -> list[tuple[str, str]]:
    """Return the first few distinct texts, each after its ranks."""
    distinct = list(dict.fromkeys(texts.values()))[:MAX_NAMED]
    return [(_named([r for r in texts if texts[r] == text]), text) for text in distinct]


def _named(ranks: list[int]) -> str:
    more = f" and {len(ranks) - MAX_NAMED} more" if len(ranks) > MAX_NAMED else ""
    noun = "ranks" if len(ranks) > 1 else "rank"
    return f"{noun} {', '.join(map(str, ranks[:MAX_NAMED]))}{more}"


def is_failed_exchange(error: BaseException) -> bool:
    """Tell errors of communication from all others."""
    if isinstance(error, (dist.DistBackendError, dist.DistNetworkError)):
        return True
    if not isinstance(error, RuntimeError):
        return False
    return any(re.search(pattern, str(error)) for pattern in (*GLOO_ERRORS, *NCCL_ERRORS))


class Connected(Protocol):
    """What a diagnosis needs of ``Collectives``."""

    rank: int
    ranks: list[int]
    failure_reports: FailureReports

    @property
    def is_level(self) -> bool: ...

    def abort(self, report: str = ...) -> None: ...


def explain_failure(exchange: Connected, error: Exception, where: str) -> str:
    """Close the connections after an error of communication, and return what the ranks report."""
    traceback.clear_frames(error.__traceback__)  # their local variables keep the group alive
    report = f"could not finish the exchange of {where}"
    exchange.abort(report)
    diagnosis = exchange.failure_reports.collect(where)
    return f"Rank {exchange.ranks[exchange.rank]} {report}. {diagnosis}"


def raise_stray(exchange: Connected, peer: int, where: str) -> NoReturn:
    """Raise because a rank has sent a message of another exchange."""
    exchange.abort()
    raise ExchangeError(
        f"Rank {exchange.ranks[exchange.rank]} is in the exchange of {where}, but rank {exchange.ranks[peer]} sent it "
        f"a message of another one. {exchange.failure_reports.collect(where)}"
    )


def raise_out_of_sync(exchange: Connected, places: Iterable[str]) -> NoReturn:
    """Raise because the ranks are in different exchanges, which are given in order of rank."""
    raise_together(exchange, describe_mismatch(dict(zip(exchange.ranks, places, strict=True))))


def raise_together(exchange: Connected, message: str) -> NoReturn:
    """Raise what all ranks of a group have found; ranks outside of it learn it as a failure."""
    if exchange.is_level:
        exchange.failure_reports.publish(f"raised ExchangeError: {message.rstrip('.')}")
        exchange.abort()
        exchange.failure_reports.linger()
    raise ExchangeError(message)
