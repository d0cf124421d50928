"""The record of joins and losses, and the messages of a replica that waits."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._run.run import Run
from lightning_sgd.strategies.elastic_local_sgd.addresses import is_loopback

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies.elastic_local_sgd.roster import Member, Roster

NAME = "ElasticLocalSGDStrategy"

FIRST_NOTICE = 10.0
"""Seconds until a replica says that it waits for a quorum."""
NOTICE_INTERVAL = 60.0
"""Seconds between its reminders."""

NEWS_SECONDS = 2.0
"""For so long, a known cause is not replaced by the request that follows it."""

MAX_LISTED = 8

LOW_FRACTION = 0.75
"""There is a warning when a smaller fraction of the replicas contributes to ``LOW_ROUNDS`` rounds in a row."""
LOW_ROUNDS = 5


class Events:
    """Prints and stores changes of the membership.

    Attributes:
        entries: Oldest first, each with ``time``, ``step``, ``replica``, ``kind`` and ``text``.
        members: The ``replica_id`` of each current member, by name.
    """

    def __init__(self) -> None:
        self.entries: list[dict[str, Any]] = []
        self.members: dict[str, int] = {}
        self._rejected: set[str] = set()

    def note_absent(self, trainer: Trainer, roster: Roster, reasons: Mapping[str, str]) -> None:
        """Record the members that a quorum lacks, and the replicas that it rejects, by name and reason."""
        asking = {member.name: member for member in roster.quorum}
        present = {member.name for member in roster.members if member.is_finite}
        for name in [name for name in self.members if name not in present]:
            cause = _cause_of_loss(roster, asking.get(name))
            text = f"was lost: {cause}; {len(present)} in the quorum"
            self._add(trainer, roster, self.members.pop(name), "lost", text)
        for member in roster.quorum:
            if member.name in reasons and member.name not in self._rejected:
                self._rejected.add(member.name)
                text = f"was rejected: {reasons[member.name]}"
                self._add(trainer, roster, member.replica_id, "rejected", text)

    def note_commit(self, trainer: Trainer, roster: Roster) -> None:
        """Record the replicas that have joined, or received the state of another."""
        sources = {rank: source for wave in roster.recoveries() for rank, source in wave.items()}
        for rank, member in enumerate(roster.members):
            kind = "recovered" if member.name in self.members else "joined"
            self.members[member.name] = member.replica_id
            if rank in sources:
                source = roster.members[sources[rank]].replica_id
                text = f"{kind} with the state of replica {source}"
                self._add(trainer, roster, member.replica_id, kind, text)
            elif kind == "joined":
                self._add(trainer, roster, member.replica_id, kind, kind)

    def _add(self, trainer: Trainer, roster: Roster, replica_id: int, kind: str, what: str) -> None:
        step = roster.leader.progress.step
        text = f"Replica {replica_id} {what}."
        now = datetime.now(timezone.utc).isoformat(timespec="seconds")
        self.entries.append(
            {"time": now, "step": step, "replica": replica_id, "kind": kind, "text": text}
        )
        rank_zero_info(f"{NAME}: step {step}: {text}")
        Run.of(trainer).record_events(self.entries)


def _cause_of_loss(roster: Roster, member: Member | None) -> str:
    if member is None:
        return "it has exited, hangs, is cut off, or missed the lighthouse's join timeout"
    if member.name in roster.cut_off:
        return f"it {describe_partition(member, roster.cut_off[member.name])}"
    return "it is behind" if member.is_finite else "its weights are not finite"


def describe_partition(member: Member, others: Sequence[Member]) -> str:
    """Say whom a replica cannot reach, and the remedy, in words that continue "replica 2 …"."""
    ends = [member, *others]
    local = [m.replica_id for m in ends if is_loopback(m.store)]
    host, other = (m.store.rpartition(":")[0] for m in ends[:2])
    remedy = (
        f"check the network and firewall on all ports between {host} and {other}, or set `address`"
    )
    if 0 < len(local) < len(ends):
        remedy = f"set `address` in {listed(local)}, whose route to the lighthouse is loopback"
    return f"reaches the lighthouse, but not {listed(m.replica_id for m in others)} ({remedy})"


class CommittedSteps:
    """Counts the steps of all replicas that no round has committed, those of absent replicas included."""

    def __init__(self, num_replicas: int) -> None:
        self.num_replicas = num_replicas
        self.step = 0
        self.num_lost = 0
        self._num_low = 0

    @property
    def fraction(self) -> float:
        """The fraction that was committed, up to the last round."""
        return 1 - self.num_lost / (self.num_replicas * self.step or 1)

    def add(self, trainer: Trainer, roster: Roster) -> None:
        """Count a committed round, and warn once if too few replicas keep contributing."""
        ids = {roster.members[rank].replica_id for rank in roster.contributors}
        step = roster.leader.progress.step
        absent = set(range(self.num_replicas)) - ids
        self.num_lost += len(absent) * (step - self.step)
        self.step = step
        if roster.action != "round":
            return
        self._num_low = self._num_low + 1 if len(ids) < LOW_FRACTION * self.num_replicas else 0
        if self._num_low == LOW_ROUNDS and trainer.is_global_zero:
            warn_at_user_line(
                f"Fewer than {LOW_FRACTION:.0%} of the replicas contributed to each of the last {LOW_ROUNDS} rounds; "
                f"the last one lacked {listed(absent)}. Their logs give the cause. Restart those that have exited, "
                "and raise the lighthouse's `--join_timeout_ms` for those that are slower than the others."
            )


class Wait:
    """The time that a replica has left to meet the others, and what it waits for.

    Args:
        seconds: Until it gives up.

    Attributes:
        subject: Continues "waits for".
    """

    def __init__(self, replica_id: int, seconds: float) -> None:
        self.replica_id = replica_id
        self.seconds = seconds
        self.subject = ""
        self._start = time.monotonic()
        self._restart = self._start
        self._said: set[str] = set()
        self._next_notice = FIRST_NOTICE
        self._news_until = 0.0

    @property
    def elapsed(self) -> float:
        """Seconds since the start."""
        return time.monotonic() - self._start

    @property
    def left(self) -> float:
        """Seconds until the timeout."""
        return self.seconds - (time.monotonic() - self._restart)

    def extend(self) -> None:
        """Start the timeout anew, because a recovery is under way."""
        self._restart = time.monotonic()

    def note(self, subject: str, *, is_routine: bool = False, is_lasting: bool = False) -> None:
        """Say what this replica waits for: at once if that is news, else from time to time.

        A routine subject replaces another one after a short time, but never a lasting one.
        """
        if not is_routine:
            self._news_until = self.elapsed + (math.inf if is_lasting else NEWS_SECONDS)
        elif self.elapsed < self._news_until:
            subject = self.subject
        self.subject = subject
        if self.elapsed >= self._next_notice or not (is_routine or subject in self._said):
            self._said.add(subject)
            self._next_notice = self.elapsed + NOTICE_INTERVAL
            rank_zero_info(
                f"{NAME}: replica {self.replica_id} waits for {subject}; it gives up in {math.ceil(self.left)} s."
            )


def listed(ids: Iterable[int]) -> str:
    """Name some replicas.

    Example:
        >>> listed([2]), listed([0, 2])
        ('replica 2', 'replicas 0, 2')
        >>> listed(range(64))
        'replicas 0, 1, 2, 3, 4, 5, 6, 7 and 56 more'
    """
    names = list(map(str, sorted(ids)))
    noun = "replica" if len(names) == 1 else "replicas"
    text = f"{noun} {', '.join(names[:MAX_LISTED])}"
    if len(names) > MAX_LISTED:
        text += f" and {len(names) - MAX_LISTED} more"
    return text
