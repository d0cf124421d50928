"""What the replicas of a quorum do next. Each of them derives the same answer from the same quorum."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Literal, NamedTuple, TypeAlias

from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies.elastic_local_sgd.addresses import is_loopback

Action: TypeAlias = Literal["join", "round", "end", "leave"]
"""Why replicas meet: after their first step, for a round, for the final average, or to confirm that all have it."""

Request: TypeAlias = Literal["first", "renewed", "repeated"]
"""A replica that knows it is behind keeps renewing its request. One that follows a quorum at once is repeated."""


class Stage(IntEnum):
    """How far a background transfer is; that of a replica is the minimum over its ranks."""

    FAILED = 0
    RUNNING = 1
    OUTDATED = 2
    COMPLETE = 3


class Progress(NamedTuple):
    """Replicas with equal progress have the same shared weights, and are at the same step.

    Attributes:
        history: Hash of the initial weights and of every commit since.
    """

    step: int
    num_commits: int
    num_since: int
    history: int


@dataclass(frozen=True)
class Member:
    """What a replica sends with its request for a quorum.

    Attributes:
        replica_id: Index of its data shard.
        name: Unique to this start of the replica.
        settings: Everything that must be the same in all replicas, by name.
        action: Why it asks.
        has_joined: Whether it has trained with the others since it was started.
        is_patient: Whether it still waits for all replicas to start.
        group: The process group that it is connected to; empty if none.
        exchange_seconds: Its timeout for an operation of that group.
        timed_out_with: The :attr:`Roster.key` of its last attempt, if that ran into the timeout.
        first_batch: Checksum of its first batch.
        store: Address of its key-value store.
        request: How it asks.
        num_peers: Members of its last round.
        is_finite: Whether its update is free of NaN and infinity.
        is_copy: Whether it has taken no step since it received the state of another.
        unreachable: Stores that it cannot connect to.
        transfer: Name of the background transfer that it sends or receives; empty if none.
        stage: How far the one that it sends is.
    """

    replica_id: int
    name: str
    settings: Mapping[str, str]
    progress: Progress
    action: Action
    has_joined: bool = False
    is_patient: bool = False
    group: str = ""
    exchange_seconds: float = 0.0
    timed_out_with: int = 0
    first_batch: int = 0
    store: str = ""
    request: Request = "first"
    num_peers: int = 0
    is_finite: bool = True
    is_copy: bool = False
    unreachable: Sequence[str] = ()
    transfer: str = ""
    stage: int = Stage.FAILED

    @property
    def state(self) -> tuple[Progress, bool, bool]:
        """Progress, whether the final weights are in place, and whether the update is finite."""
        return self.progress, self.action == "leave", self.is_finite


class Roster:
    """The roles in a quorum.

    Args:
        min_to_prefetch: If so many are up to date, they train while the others receive their state. ``None``: never.

    Attributes:
        members: The replicas that take part, by ``replica_id``; the index is the rank in their process group.
        rejected: The first differing setting of each other replica, by name.
        rivals: For each replica that sits out because its ``replica_id`` is taken, the name of the holder.
        cut_off: For each replica that sits out because of a partition, by name, those it has no connection with.
        standby: The replicas that sit out while they receive a state in the background.
        sources: The source of each background transfer that has not failed, by the name of its receiver.
        leader: The member that is furthest ahead, whose state all others must have.
        action: What all members do: the leader's action, unless one of them has stopped training.
    """

    def __init__(self, quorum: Sequence[Member], min_to_prefetch: int | None = None) -> None:
        self.quorum = sorted(quorum, key=lambda m: (m.replica_id, not m.has_joined, m.name))
        settings = max(self.quorum, key=self._support).settings
        self.rejected = {
            m.name: _difference(m.settings, settings) for m in self.quorum if m.settings != settings
        }
        accepted = [m for m in self.quorum if m.name not in self.rejected]
        holders = {m.replica_id: m.name for m in reversed(accepted)}
        self.rivals = {
            m.name: holders[m.replica_id] for m in accepted if holders[m.replica_id] != m.name
        }
        self.cut_off = _cut_off([m for m in accepted if m.name not in self.rivals])
        connected = [m for m in accepted if not (m.name in self.rivals or m.name in self.cut_off)]
        self.leader = _leader(connected)
        has_stopped = any(m.has_joined and m.action in ("end", "leave") for m in connected)
        self.action: Action = (
            "end" if has_stopped and self.leader.action != "leave" else self.leader.action
        )
        self._current = [m for m in connected if m.state == self.leader.state]
        behind = [m for m in connected if m.state != self.leader.state]
        senders = {m.transfer: m for m in self._current if m.stage != Stage.FAILED}
        self.sources = {m.name: senders[m.transfer] for m in behind if m.transfer in senders}
        can_train = self.action == "round" and len(self._current) >= (min_to_prefetch or math.inf)
        self.standby = [m for m in behind if can_train and self._stage(m) != Stage.COMPLETE]
        self.members = [m for m in connected if m not in self.standby]

    def _stage(self, receiver: Member) -> int:
        return self.sources[receiver.name].stage if receiver.name in self.sources else Stage.FAILED

    def _support(self, member: Member) -> tuple[int, int, int]:
        """Rank settings: those of a running job beat any number of newcomers."""
        alike = [m for m in self.quorum if m.settings == member.settings]
        return sum(m.has_joined for m in alike), len(alike), member.progress.step

    def awaits_start(self, num_replicas: int) -> bool:
        """Tell whether a new run still waits for replicas to start."""
        is_new = all(m.is_patient and not m.has_joined for m in self.quorum)
        return is_new and len(self.quorum) < num_replicas

    @property
    def stragglers(self) -> list[Member]:
        """The replicas whose old requests may have used up the join timeout of members that are missing."""
        ahead = self.leader.progress
        if sum(m.progress.history == ahead.history for m in self.quorum) >= self.leader.num_peers:
            return []
        return [m for m in self.quorum if m.request == "first" and m.progress[:2] < ahead[:2]]

    @property
    def is_confirmed(self) -> bool:
        """Whether all have seen this quorum; a replica can miss one between two renewals."""
        return all(m.request != "renewed" for m in self.quorum)

    @property
    def key(self) -> int:
        """Hash of the members' names."""
        return short_hash(" ".join(m.name for m in self.members).encode())

    @property
    def exchange_seconds(self) -> float:
        """The longest timeout of any member; twice that after it expired although nobody was lost."""
        key = self.key
        is_slow = any(m.timed_out_with == key for m in self.members)
        return max(m.exchange_seconds for m in self.members) * (2 if is_slow else 1)

    def group(self, token: str) -> str:
        """Name the process group of exactly these members with their timeout: the one they have, or a new one."""
        suffix = f"/{len(self.members)}/{self.exchange_seconds:g}"
        group = self.leader.group
        is_kept = group.endswith(suffix) and all(m.group == group for m in self.members)
        return group if is_kept else token + suffix

    @property
    def contributors(self) -> list[int]:
        """The ranks that have an update of their own to average."""
        current = [rank for rank, m in enumerate(self.members) if m.state == self.leader.state]
        return [rank for rank in current if not self.members[rank].is_copy] or current

    def passes(self) -> list[tuple[Member, Member]]:
        """Return the source and the receiver of each background pass that starts now; a source serves one receiver."""
        again = [
            (self.sources[m.name], m) for m in self.standby if self._stage(m) == Stage.OUTDATED
        ]
        free = [m for m in self._current if m not in self.sources.values()]
        new = [m for m in self.standby if m.name not in self.sources]
        return [*again, *zip(free, new, strict=False)]

    @property
    def prefetched(self) -> dict[int, int]:
        """The source of each rank that has received the large parts of the state in the background."""
        return {
            rank: self.members.index(self.sources[m.name])
            for rank, m in enumerate(self.members)
            if self._stage(m) > Stage.RUNNING and self.action != "leave"
        }

    def recoveries(self) -> Iterator[dict[int, int]]:
        """Yield the source of each rank that is behind, in waves in which a source serves one rank."""
        if prefetched := self.prefetched:
            yield prefetched
        is_current = [m.state == self.leader.state for m in self.members]
        sources = [rank for rank, current in enumerate(is_current) if current]
        behind = [k for k, current in enumerate(is_current) if not (current or k in prefetched)]
        while wave := dict(zip(behind, sources, strict=False)):
            yield wave
            sources, behind = [*sources, *wave], behind[len(wave) :]


def _leader(members: Sequence[Member]) -> Member:
    """Return the replica that is furthest ahead. It is not finite only if each finite one lacks committed rounds."""
    num_commits = max(m.progress.num_commits for m in members)
    finite = [m for m in members if m.is_finite]
    if any(m.progress.num_commits == num_commits for m in finite):
        members = finite
    # Histories fork if a round was committed by some replicas only; the larger side loses less work.
    sizes = Counter(m.state for m in members)
    return max(members, key=lambda m: (m.progress[:2], m.action == "leave", sizes[m.state]))


def _cut_off(members: Sequence[Member]) -> dict[str, list[Member]]:
    """Choose replicas that all reach each other, greedily, and return the others with the chosen ones they do not."""
    names = {m.store: m.name for m in members}
    broken = {(m.name, names[store]) for m in members for store in m.unreachable if store in names}
    broken |= {(second, first) for first, second in broken}
    if not broken:
        return {}
    counts = Counter(name for name, _ in broken)

    def preference(m: Member) -> tuple[int, ...]:
        state = m.progress.num_commits, m.is_finite
        return m.has_joined, -counts[m.name], *state, not is_loopback(m.store)

    chosen: list[Member] = []
    cut_off = {}
    for member in sorted(members, key=preference, reverse=True):
        if others := [m for m in chosen if (member.name, m.name) in broken]:
            cut_off[member.name] = others
        else:
            chosen.append(member)
    return cut_off


def _difference(mine: Mapping[str, str], theirs: Mapping[str, str]) -> str:
    key = next(key for key in {**theirs, **mine} if mine.get(key) != theirs.get(key))
    return f"`{key}` is {mine.get(key)}, but {theirs.get(key)} in the other replicas"
