"""The logs of an elastic run, which has a folder ``replica_<id>/version_<k>`` for each start of a replica."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import ReportError
from lightning_sgd.report.sources import RunLog, read_run

if TYPE_CHECKING:
    from pathlib import Path

MAX_REPLICAS = 32
"""Maximum number of replicas whose logs are read, most recently written first."""


@dataclass(frozen=True, slots=True)
class ReplicaLog:
    """The log of a replica's latest start."""

    replica: int
    folder: Path
    first_step: int
    last_step: int


def choose_run(runs: Sequence[Path]) -> tuple[RunLog, list[ReplicaLog]]:
    """Read the newest run or, if it is a replica's, the log that shows most of the same training.

    The newest log may be that of a restarted replica, which lacks the earlier steps. Of the replicas that have
    reached the same step, the one that has logged for longest is chosen.

    Returns:
        The chosen run, and the latest log of each replica by id; none unless ``runs`` has several logs of replicas.
    """
    folders = [run for run in runs if _is_replica(run) and run.parents[1] == runs[0].parent.parent]
    if len(folders) < 2 or folders[0] != runs[0]:
        return read_run(runs[0]), []
    logs: dict[Path, ReplicaLog] = {}
    for folder in folders:
        if folder.parent not in logs and len(logs) < MAX_REPLICAS:
            with suppress(ReportError):  # a replica may be killed before it has written a row
                logs[folder.parent] = _measure(read_run(folder))
    if not logs:
        return read_run(runs[0]), []
    newest, *_ = logs.values()
    level = (log for log in logs.values() if log.last_step == newest.last_step)
    chosen = min(level, key=lambda log: (log.first_step, log.replica))
    return read_run(chosen.folder), sorted(logs.values(), key=lambda log: log.replica)


def replica_name(folder: Path) -> str:
    """Name a replica's log by its run, replica and version; empty for other folders.

    Example:
        >>> from pathlib import Path
        >>> replica_name(Path("/runs/digits/replica_1/version_0")), replica_name(Path("/runs/digits"))
        ('digits/replica_1/version_0', '')
    """
    folder = folder.resolve()
    return printable("/".join(folder.parts[-3:])) if _is_replica(folder) else ""


def _is_replica(run: Path) -> bool:
    return bool(re.fullmatch(r"replica_[0-9]+/version_[0-9]+", f"{run.parent.name}/{run.name}"))


def _measure(log: RunLog) -> ReplicaLog:
    steps = [series.steps for series in log.metrics.values()]
    return ReplicaLog(
        replica=int(log.folder.parent.name.removeprefix("replica_")),
        folder=log.folder,
        first_step=min((int(each.min()) for each in steps), default=0),
        last_step=max((int(each.max()) for each in steps), default=0),
    )
