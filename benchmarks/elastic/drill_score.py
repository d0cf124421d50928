"""The drill's result, from its journal and the ledger in the final weights.

A replica's round lasts from its first step until that replica's next step or exit, so it includes the exchange. All
computed steps are *healthy*, except those of a victim's rounds that overlap its outage. So what a replica computes in
vain while it rejoins counts as lost.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from itertools import groupby

from .lab import Row, select


def score(entries: Sequence[Row], num_replicas: int, max_steps: int, period: int) -> Row:
    """Return the figures of a run in which at least one replica finished."""
    ends = select(entries, kind="end")
    ((weights, _),) = Counter(end["weights"] for end in ends).most_common(1)
    final = select(ends, weights=weights)[0]
    steps = [
        step | {"is_committed": step["slot"] in final["committed"][step["replica"]]}
        for step in select(entries, kind="step")
    ]
    repairs = {each["index"]: each["time"] for each in select(entries, kind="repair")}
    outages = [
        fault | {"until": repairs.get(fault["index"], math.inf)}
        for fault in select(entries, kind="fault")
    ]
    healthy, num_dropped = [], 0
    for replica in range(num_replicas):
        own_outages = select(outages, replica=replica)
        rounds = _rounds(select(steps, replica=replica), entries, period)
        # A late replica cannot be dropped before it has contributed.
        was_member = bool(rounds) and all(x["time"] > rounds[0][0][0]["time"] for x in own_outages)
        for own, until in rounds:
            is_hit = any(x["time"] <= until and own[0]["time"] <= x["until"] for x in own_outages)
            healthy += [] if is_hit else own
            num_dropped += was_member and not is_hit and not own[-1]["is_committed"]
            was_member = not is_hit and own[-1]["is_committed"]
    committed = select(steps, is_committed=True)
    return {
        "num_finished": len(select(ends, step=max_steps)),
        "is_equal": all(end["weights"] == weights for end in ends),
        "is_finite": all(end["is_finite"] for end in ends),
        "of_healthy": len(select(healthy, is_committed=True)) / max(len(healthy), 1),
        "of_computed": len(committed) / len(steps),
        "of_planned": len(committed) / (num_replicas * max_steps),
        "num_dropped": num_dropped,
        "seconds": ends[-1]["time"] - steps[0]["time"],
        "loss_ratio": final["loss_ratio"],
        "logged_fraction": final["metrics"].get("elastic/committed_fraction"),
        "back_after": {outage["index"]: _back_after(outage, committed) for outage in outages},
    }


def _rounds(steps: list[Row], entries: Sequence[Row], period: int) -> list[tuple[list[Row], float]]:
    """Split a replica's steps at each new process, round or jump, and add the time at which each part ended."""
    exits = {each["process"]: each["time"] for each in select(entries, kind="exit")}
    parts = groupby(steps, lambda x: (x["pid"], x["step"] // period, x["step"] - x["slot"]))
    rounds = [list(part) for _, part in parts]
    following = [*(own[0]["time"] for own in rounds[1:]), math.inf]
    return [
        (own, min(until, exits.get(own[0]["pid"], math.inf)))
        for own, until in zip(rounds, following, strict=False)
    ]


def _back_after(outage: Row, committed: list[Row]) -> float | None:
    """Return the seconds from the end of an outage until its victim begins a step that is committed."""
    delays = (x["time"] - outage["until"] for x in select(committed, replica=outage["replica"]))
    return next((delay for delay in delays if delay >= 0), None)
