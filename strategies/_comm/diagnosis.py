"""Turn a failed or mismatched exchange into an error that names the rank at fault, and leave no rank waiting."""

from __future__ import annotations

import traceback
from collections.abc import Iterable
from typing import NoReturn, Protocol

from lightning_sgd.strategies._comm.failures import ExchangeError, FailureReports, describe_mismatch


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
