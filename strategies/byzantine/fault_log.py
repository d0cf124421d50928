"""Count the non-finite and huge gradients of each worker, and name those that have too many."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from lightning_sgd._run._message import action
from lightning_sgd.functional.robust.rejections import HUGE, concentrated, find_huge
from lightning_sgd.strategies.byzantine.sharded_rule import StepReport

NONFINITE, OUTSIZED = "non-finite", "huge"


@dataclass
class Evidence:
    """The state of a :class:`FaultLog`.

    Attributes:
        events: Count, first and last step, by kind and name. A resumed run thus blames no other host.
        norms: By optimizer, the state of ``find_huge``.
        streaks: By unit, the steps and loss scales of its overflows, while it alone has made the scale fall.
        incurable: Units that stayed non-finite at a far lower loss scale.
    """

    events: dict[str, dict[str, list[int]]] = field(default_factory=dict)
    norms: dict[str, list[float]] = field(default_factory=dict)
    streaks: dict[str, list[list[float]]] = field(default_factory=dict)
    incurable: list[int] = field(default_factory=list)


class FaultLog:
    """The same on all ranks. A *unit* is a replica with all its workers, or a micro-batch of a single device.

    Args:
        beta: Worker momentum.
        places: The name of each replica, with host and device; none on a single device.
    """

    def __init__(
        self, num_byzantine: int, beta: float, places: Sequence[str] = (), has_scaler: bool = False
    ) -> None:
        self.num_byzantine, self.beta, self._has_scaler = num_byzantine, beta, has_scaler
        self.evidence, self._places, self._names = Evidence(), places, list(places)

    def _unit(self, worker: int, num_workers: int) -> int:
        return worker * len(self._places) // num_workers if self._places else worker

    def names_of(self, workers: Collection[int], num_workers: int) -> str:
        """Name the units of some workers."""
        return ", ".join(dict.fromkeys(self._names[self._unit(w, num_workers)] for w in workers))

    def may_overflow(self, num_workers: int) -> list[int]:
        """List the workers whose non-finite gradients a lower loss scale may cure."""
        workers = range(num_workers if self._has_scaler else 0)
        return [w for w in workers if self._unit(w, num_workers) not in self.evidence.incurable]

    def note(self, report: StepReport, optimizer: int, overflows: Collection[int]) -> bool:
        """Count the faults of a step, apart from the ``overflows`` that skip it; return whether there were any."""
        if not self._places:
            self._names += [f"micro-batch {i}" for i in range(len(self._names), report.num_workers)]
        norms = [math.nan if w in report.faulty else x for w, x in enumerate(report.norms)]
        huge = find_huge(norms, self.evidence.norms.setdefault(str(optimizer), []), self.beta)
        # What happens to most workers has its cause in the weights, or in the loss scale.
        found = {*huge, *report.faulty} - {*overflows} if report.has_majority else ()
        for worker in found:
            kind = OUTSIZED if math.isfinite(report.norms[worker]) else NONFINITE
            self._count(kind, self._unit(worker, report.num_workers), report.step or 0)
        return bool(found)

    def note_overflow(self, report: StepReport, overflows: Collection[int], scale: float) -> float:
        """Follow a skipped step. If the loss scale has fallen in vain, return its earlier value, and otherwise 0."""
        before, restored = self.evidence.streaks, 0.0
        self.evidence.streaks = {}
        for unit in {self._unit(w, report.num_workers) for w in overflows if report.has_majority}:
            streak = before.get(str(unit), [])
            # If the scale has grown again, it did cure the last overflow.
            streak = streak if streak and scale < streak[-1][1] else []
            self.evidence.streaks[str(unit)] = streak = [*streak, [report.step or 0, scale]]
            if streak[0][1] > HUGE * scale:
                self.evidence.incurable.append(unit)
                restored = max(restored, streak[0][1])
                for step, _ in streak:
                    self._count(NONFINITE, unit, int(step))
        return restored

    def _count(self, kind: str, unit: int, step: int) -> None:
        seen = self.evidence.events.setdefault(kind, {})
        count, first, last = seen.get(self._names[unit], (0, step, None))
        # One batch may spoil the gradients of several optimizers.
        seen[self._names[unit]] = [count + (step != last), min(first, step), step]

    def suspects(self) -> dict[int, str]:
        """Return the units that have too many faults of one kind for chance, with their records."""
        found: list[int] = []
        for kind, seen in self.evidence.events.items():
            counts = [seen.get(name, [0])[0] for name in self._names]
            # Overflows that the rule filters depend on the tail of the norms, which differs between honest shards.
            found += concentrated(counts, 3 if self._has_scaler and kind == NONFINITE else 1)
        records = {unit: self._record(name) for unit, name in enumerate(self._names)}
        return {
            unit: records[unit] for unit in self.evidence.incurable + found if records.get(unit)
        }

    def _record(self, name: str) -> str:
        return ", and ".join(
            f"{kind} in {seen[name][0]} step{'s' * (seen[name][0] > 1)}, first in step {seen[name][1]}"
            for kind, seen in self.evidence.events.items()
            if name in seen
        )

    def accusation(self, unit: int) -> str:
        """Return the sentences on a suspect."""
        name, events, advice = self._names[unit], self.evidence.events, ""
        if unit in self.evidence.incurable:
            advice = " A lower loss scale did not help, so that no longer skips a step."
        elif self._has_scaler and name in events.get(NONFINITE, ()):
            advice = " These may be overflows; a run with `num_byzantine=0` tells."
        elif not self.num_byzantine and name in events.get(OUTSIZED, ()):
            advice = (
                " Only gradients that would overflow are dropped, unless you set `num_byzantine`."
            )
        return self._sentence(name) + action(f"{advice} Check its data and hardware.")

    def _sentence(self, name: str) -> str:
        return f" The gradient of {name} was {self._record(name)}."

    def latest(self) -> list[str]:
        """Return a sentence on each unit that had a fault, starting with the latest."""
        events = [
            (x[2], name) for seen in self.evidence.events.values() for name, x in seen.items()
        ]
        return list(dict.fromkeys(self._sentence(name) for _, name in sorted(events, reverse=True)))

    def conclusion(self) -> str:
        """Return what the closing message says of faults."""
        said, records = "", self.latest()
        for unit in self.suspects():
            said += self.accusation(unit)
        if said or not records:
            return said
        if len(records) == 1:
            return f"{records[0]} That is too rare to tell a faulty worker from a bad batch."
        return f" {len(records)} workers sent non-finite or huge gradients, and none stands out."
