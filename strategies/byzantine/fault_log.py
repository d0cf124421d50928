"""Count the faults of each worker, and name those that have too many."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from lightning_sgd._run.finding import Finding
from lightning_sgd.functional.robust.records import HUGE
from lightning_sgd.functional.robust.rejections import concentrated
from lightning_sgd.strategies.byzantine.sharded_rule import StepReport

BIASED = "biased"


@dataclass
class Evidence:
    """The state of a :class:`FaultLog`. It is kept by name, so that a resumed run blames no other host.

    Attributes:
        events: Count, first and last step, by kind and name.
        streaks: The steps and loss scales of a worker's overflows, while it had one in every skipped step.
        incurable: Those that stayed non-finite at a far lower loss scale, of at most 1.
    """

    events: dict[str, dict[str, list[int]]] = field(default_factory=dict)
    streaks: dict[str, list[list[float]]] = field(default_factory=dict)
    incurable: list[str] = field(default_factory=list)


class FaultLog:
    """The faults of each replica, or of each micro-batch of a single one; the same on all ranks.

    Args:
        places: The name of each replica, with host and device, if there are several.
    """

    def __init__(
        self, num_byzantine: int, places: Sequence[str] = (), has_scaler: bool = False
    ) -> None:
        self.num_byzantine = num_byzantine
        self._has_scaler = has_scaler
        self.evidence = Evidence()
        self._places = places
        self._names = dict.fromkeys(places)

    def names(self, workers: Collection[int], num_workers: int) -> list[str]:
        """Name some workers. Those of one replica have one name."""
        if not self._places:
            return [f"micro-batch {worker}" for worker in workers]
        return [self._places[w * len(self._places) // num_workers] for w in workers]

    def may_overflow(self, num_workers: int) -> list[int]:
        """List the workers whose non-finite gradients a lower loss scale may cure."""
        if not self._has_scaler:
            return []
        names = self.names(range(num_workers), num_workers)
        return [worker for worker, name in enumerate(names) if name not in self.evidence.incurable]

    def note(self, report: StepReport, overflows: Collection[int]) -> set[int]:
        """Count the faults of a step, apart from the ``overflows`` that skip it, and return the non-finite and huge."""
        names = self.names(range(report.num_workers), report.num_workers)
        self._names |= dict.fromkeys(names)
        for worker in report.biased:
            self._count(BIASED, names[worker], report.step or 0)
        # What happens to most workers has its cause in the weights, or in the loss scale.
        if not report.is_mostly_finite:
            return set()
        found = {*report.huge, *report.faulty} - set(overflows)
        for worker in sorted(found):
            kind = "huge" if math.isfinite(report.norms[worker]) else "non-finite"
            self._count(kind, names[worker], report.step or 0)
        return found

    def note_overflow(self, report: StepReport, overflows: Collection[int], scale: float) -> float:
        """Follow a skipped step. If the loss scale has fallen in vain, return its earlier value, and otherwise 0."""
        before, self.evidence.streaks = self.evidence.streaks, {}
        if not report.is_mostly_finite:
            return 0.0
        restored = 0.0
        for name in dict.fromkeys(self.names(overflows, report.num_workers)):
            streak = before.get(name, [])
            has_fallen = bool(streak) and scale < streak[-1][1]
            if not has_fallen:
                # If the scale has grown again, it did cure the last overflow.
                streak = []
            streak = [*streak, [report.step or 0, scale]]
            self.evidence.streaks[name] = streak
            first_scale = streak[0][1]
            # An honest worker may have a far larger loss than the others, so the fall alone is no evidence.
            if scale <= 1 and first_scale > HUGE * scale:
                self.evidence.incurable.append(name)
                restored = max(restored, first_scale)
                for step, _ in streak:
                    self._count("non-finite", name, int(step))
        return restored

    def _count(self, kind: str, name: str, step: int) -> None:
        seen = self.evidence.events.setdefault(kind, {})
        count, first, last = seen.get(name, (0, step, None))
        # One batch may spoil the gradients of several optimizers.
        if step != last:
            count += 1
        seen[name] = [count, min(first, step), step]

    def suspects(self) -> dict[int, str]:
        """Return the record of each replica or micro-batch that was biased, or has too many faults for chance."""
        names = list(self._names)
        certain = {*self.evidence.incurable, *self.evidence.events.get(BIASED, ())}
        found = [unit for unit, name in enumerate(names) if name in certain]
        for kind, seen in self.evidence.events.items():
            # Overflows that the rule filters depend on the tail of the norms, which differs between honest shards.
            slack = 3 if self._has_scaler and kind == "non-finite" else 1
            found += concentrated([seen.get(name, [0])[0] for name in names], slack)
        return {unit: self._record(names[unit]) for unit in found}

    def _record(self, name: str) -> str:
        records = []
        for kind, seen in self.evidence.events.items():
            if name in seen:
                count, first, _ = seen[name]
                steps = "steps" if count > 1 else "step"
                records.append(f"{kind} in {count} {steps}, first in step {first}")
        return ", and ".join(records)

    def _sentence(self, name: str) -> str:
        return f" The gradient of {name} was {self._record(name)}."

    def accusation(self, unit: int) -> str:
        """Return the sentences on a suspect."""
        name = list(self._names)[unit]
        return f"{self._sentence(name)} {self._advice(name)}"

    def _advice(self, name: str) -> str:
        events = self.evidence.events
        advice = ""
        if name in self.evidence.incurable:
            advice = " A lower loss scale did not help, so that no longer skips a step."
        elif self._has_scaler and name in events.get("non-finite", ()):
            advice = " These may be overflows, which a run with `num_byzantine=0` would cure."
        elif name in events.get(BIASED, ()):
            advice = " If its data only differs from the rest, shuffle all data: robust rules leave it out."
        return f"Check its data and hardware.{advice}"

    def latest(self) -> list[str]:
        """Return a sentence on each worker that had a fault, starting with the latest."""
        kinds = self.evidence.events.values()
        events = [(seen[name][2], name) for seen in kinds for name in self._names if name in seen]
        return list(dict.fromkeys(self._sentence(name) for _, name in sorted(events, reverse=True)))

    def findings(self) -> list[Finding]:
        """Return a warning for each suspect, or else that the faults were rare, if there were any."""
        suspects = self.suspects()
        if suspects:
            return [self._accuse(unit) for unit in suspects]
        records = self.latest()
        if not records:
            return []
        if len(records) == 1:
            summary = f"faults were too rare to tell a faulty worker from a bad batch.{records[0]}"
        else:
            summary = f"no worker stands out among the {len(records)} that sent non-finite or huge gradients."
        values = {"num_workers": len(records)}
        return [Finding(severity="info", code="rare_faults", summary=summary, values=values)]

    def _accuse(self, unit: int) -> Finding:
        name = list(self._names)[unit]
        return Finding(
            severity="warning",
            code="faulty_workers",
            summary=f"a worker looks faulty.{self._sentence(name)}",
            action=self._advice(name),
            values={"workers": [unit]},
        )
