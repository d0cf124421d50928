"""The settings of the drill, and its seeded faults."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass
from itertools import cycle, islice

NUM_REPLICAS, MIN_REPLICAS, PERIOD = 12, 7, 10
_COMMON = ("kill", "NaN", "hang", "cut off", "kill", "NaN", "hang", "isolated")
MIX = (*_COMMON, "late join", "late join") * 2 + (*_COMMON, "kill", "NaN")
"""Of the two kinds of partition, only an ``isolated`` replica still reaches the lighthouse."""
FROM_INSIDE = ("hang", "NaN")
"""The victim's training step causes these, and the supervisor the others."""
HANGS_PER_ROUND = 3
"""Hangs share rounds, because such a round may last a join timeout longer."""


@dataclass(frozen=True)
class Settings:
    """The size of a drill. Times are in seconds; ``latency`` is one way, and ``None`` runs on loopback."""

    num_faults: int
    num_rounds: int
    round_seconds: float
    join_timeout: float
    heartbeat_timeout: float
    exchange_timeout: float
    latency: float | None
    seed: int = 0

    @property
    def max_steps(self) -> int:
        """Length of the run."""
        return self.num_rounds * PERIOD


LONG = Settings(30, 19, 65.0, 60.0, 5.0, 5.0, 0.05)
SHORT = Settings(10, 14, 2.0, 1.0, 1.5, 2.0, None)


@dataclass(frozen=True)
class Fault:
    """An outage from one position of the run to another, in steps. A hang's ``end`` is an estimate."""

    kind: str
    victim: int
    begin: int
    end: int

    @property
    def absence(self) -> range:
        """The rounds without the victim: those of its outage, and one in which it receives the state."""
        startup = 3 if self.kind in ("kill", "late join") else 0
        return range(max(self.begin - 1, 0) // PERIOD, (self.end + startup - 1) // PERIOD + 2)


def schedule(settings: Settings) -> list[Fault]:
    """Draw faults that leave ``MIN_REPLICAS`` in every round, and whose outages end three rounds before the run."""
    rng = random.Random(settings.seed)
    kinds = list(islice(cycle(MIX), settings.num_faults))
    kinds.sort(key=("late join", "hang", "NaN", "cut off", "isolated", "kill").index)
    for _ in range(200):
        faults: list[Fault] = []
        for kind in kinds:
            drawn = (_draw(rng, kind, faults, settings.num_rounds) for _ in range(300))
            if not (fault := next((x for x in drawn if _fits(x, faults, settings)), None)):
                break
            faults.append(fault)
        else:
            return sorted(faults, key=lambda fault: fault.begin)
    raise ValueError(
        f"{settings.num_faults} faults do not fit in {settings.num_rounds} rounds. Use more rounds or fewer faults."
    )


def _draw(rng: random.Random, kind: str, faults: list[Fault], num_rounds: int) -> Fault:
    victim, start = rng.randrange(NUM_REPLICAS), PERIOD * rng.randrange(num_rounds)
    if kind == "late join":
        return Fault(kind, victim, 0, rng.randrange(PERIOD + 1, 4 * PERIOD))
    if kind == "hang" and sum(x.kind == kind for x in faults) % HANGS_PER_ROUND:
        start = (faults[-1].begin - 1) // PERIOD * PERIOD
    # A round's last step is followed by its exchange, at which a third of the faults aim.
    begin = start + (PERIOD if rng.random() < 1 / 3 else rng.randrange(1, PERIOD))
    ends = {"kill": begin + rng.randint(1, PERIOD // 2), "NaN": start + PERIOD}
    ends["hang"] = start + 3 * PERIOD
    # A partition lasts beyond an exchange, or it could go unnoticed.
    return Fault(kind, victim, begin, ends.get(kind, start + PERIOD + rng.randrange(2, PERIOD)))


def _fits(new: Fault, faults: list[Fault], settings: Settings) -> bool:
    for other in (fault for fault in faults if fault.victim == new.victim):
        first, second = sorted((other, new), key=lambda fault: fault.begin)
        # Kills and partitions may hit a recovery, in which there may be no training step for the others.
        free = first.absence.stop * PERIOD if second.kind in FROM_INSIDE else first.end + 1
        if second.begin <= free:
            return False
    absent = {(index, fault.victim) for fault in (*faults, new) for index in fault.absence}
    most = max(Counter(index for index, _ in absent).values())
    return most <= NUM_REPLICAS - MIN_REPLICAS and new.end <= settings.max_steps - 3 * PERIOD
