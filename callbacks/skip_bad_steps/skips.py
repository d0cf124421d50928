"""The records of skipped steps and of spikes, and their findings."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any

from lightning.pytorch import Trainer

from lightning_sgd._run.finding import Finding, sentences
from lightning_sgd._tensors.distributed import gather_texts

if TYPE_CHECKING:
    from torch.distributed.distributed_c10d import Store

MAX_LISTED = 20
"""The first steps of each group of ranks are described, and the others only counted."""
NUM_NAMED = 5
"""Steps or ranks in a sentence."""
_KEY = "lightning_sgd/skips/{rank}"


class Cause(Enum):
    """Why a step is recorded. Checkpoints and findings have the values."""

    LOSS = "non_finite_loss"
    GRADIENT = "non_finite_gradient"
    MAX_NORM = "max_norm"
    SPIKE = "spike"


@dataclass(frozen=True, kw_only=True)
class BadStep:
    """A step that was skipped, or had a spike.

    Attributes:
        ranks: Those whose loss was not finite, or else all that have contributed to the gradient.
        layer: The last one whose gradient was not finite, or the one with the largest part of the norm.
        ratio: Of a finite norm to ``max_norm``, or of a spike to the recent median.
    """

    step: int
    cause: Cause
    ranks: list[int]
    layer: str | None
    ratio: float | None

    def describe(self, num_ranks: int) -> str:
        """Say what has happened, in a clause."""
        if len(self.ranks) != num_ranks:
            noun = "rank" if len(self.ranks) == 1 else "ranks"
            where = f" on {noun} {_listed(self.ranks, len(self.ranks))}"
        elif num_ranks > 1 and self.cause is Cause.LOSS:
            where = " on all ranks"
        else:
            where = ""
        if self.ratio is not None:
            level = "its median" if self.cause is Cause.SPIKE else "`max_norm`"
            layer = f", with its largest part in `{self.layer}`" if self.layer else ""
            return f"the gradient norm{where} was {self.ratio:.3g} times {level}{layer}"
        gradient = f"the gradient of `{self.layer}`" if self.layer else "the gradient"
        if self.cause is Cause.LOSS:
            return f"the loss{where} was not finite, nor was {gradient}"
        return f"{gradient}{where} was not finite, although the loss was"


@dataclass
class _Skips:
    count: int = 0
    first: list[BadStep] = field(default_factory=list)

    def as_data(self) -> dict[str, Any]:
        first = [asdict(each) | {"cause": each.cause.value} for each in self.first]
        return {"count": self.count, "first": first}

    @classmethod
    def from_data(cls, data: Mapping[str, Any]) -> _Skips:
        first = [BadStep(**each | {"cause": Cause(each["cause"])}) for each in data["first"]]
        return cls(data["count"], first)


class StepLog:
    """The steps of one kind that this rank knows of, by the first rank of the group that has judged them.

    A replica that skips alone cannot wait for the others, so it leaves its record in the store of the process group.
    """

    def __init__(self) -> None:
        self._by_rank: dict[int, _Skips] = {}

    @property
    def count(self) -> int:
        """The number of steps; a step counts once for each replica that has judged it alone."""
        return sum(each.count for each in self._by_rank.values())

    def add(self, step: BadStep, first_rank: int) -> int:
        """Count a step of the group that begins with this rank, and return the count of that group."""
        skips = self._by_rank.setdefault(first_rank, _Skips())
        skips.count += 1
        if len(skips.first) < MAX_LISTED:
            skips.first.append(step)
        return skips.count

    def post(self, store: Store, rank: int) -> None:
        """Leave this rank's record for :meth:`fetch`."""
        store.set(_KEY.format(rank=rank), self._encode(rank))

    def fetch(self, store: Store, num_ranks: int) -> None:
        """Read on rank 0 what the others have posted so far."""
        ranks = range(1, num_ranks)
        texts = store.multi_get([_KEY.format(rank=rank) for rank in ranks])
        self._merge(zip(ranks, texts, strict=True))

    def gather(self, trainer: Trainer) -> None:
        """Give all ranks the whole record; a collective."""
        self._merge(enumerate(gather_texts(trainer, self._encode(trainer.global_rank))))

    def _encode(self, rank: int) -> str:
        return json.dumps(self._by_rank.get(rank, _Skips()).as_data())

    def _merge(self, texts: Iterable[tuple[int, str | bytes]]) -> None:
        for rank, text in texts:
            skips = _Skips.from_data(json.loads(text))
            if skips.count:
                self._by_rank[rank] = skips
            else:
                self._by_rank.pop(rank, None)

    def state_dict(self) -> dict[int, Any]:
        """Return the record as plain data."""
        return {rank: skips.as_data() for rank, skips in self._by_rank.items()}

    def load_state_dict(self, state: Mapping[int, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self._by_rank = {rank: _Skips.from_data(data) for rank, data in state.items()}

    @property
    def first_steps(self) -> list[BadStep]:
        """The steps that are described, of all groups."""
        listed = (step for skips in self._by_rank.values() for step in skips.first)
        return sorted(listed, key=lambda each: (each.step, each.ranks))[:MAX_LISTED]


def skips_finding(log: StepLog, num_ranks: int) -> Finding:
    """Return the warning about the skipped steps, or that there were none."""
    if not log.count:
        return Finding(severity="ok", code="no_bad_steps", summary="no step was skipped.")
    summary, details, values = _describe(log, num_ranks, "was skipped", "were skipped")
    return Finding(
        severity="warning",
        code="skipped_steps",
        summary=summary,
        action="Check the saved batches. If they are sound, lower the learning rate.",
        details=details,
        values={"num_skipped": log.count, **values},
    )


def spikes_finding(log: StepLog, num_ranks: int) -> Finding:
    """Name the spikes, of which there is at least one. That is no warning, since rare data causes them too."""
    summary, details, values = _describe(
        log, num_ranks, "was taken despite a spike", "were taken despite spikes"
    )
    return Finding(
        severity="info",
        code="spikes_trained_on",
        summary=summary,
        action="If the loss jumped there, check the saved batches, and set `gradient_clip_val`.",
        details=details,
        values={"num_spikes": log.count, **values},
    )


def _describe(
    log: StepLog, num_ranks: int, singular: str, plural: str
) -> tuple[str, str, dict[str, Any]]:
    """Return the summary, the details and the values of a finding."""
    steps = log.first_steps
    first, *later = [f"At step {x.step}, {x.describe(num_ranks)}." for x in steps]
    numbers = [each.step for each in steps]
    if log.count == 1:
        summary = f"step {numbers[0]} {singular}: {steps[0].describe(num_ranks)}."
    else:
        summary = f"{log.count} steps {plural}: {_listed(numbers, log.count)}. {first}"
    values = {
        "steps": numbers,
        "causes": [each.cause.value for each in steps],
        "ranks": [each.ranks for each in steps],
        "layers": [each.layer for each in steps],
    }
    return summary, sentences(*later), values


def _listed(numbers: Sequence[int], total: int) -> str:
    named = ", ".join(map(str, numbers[:NUM_NAMED]))
    return named if total <= NUM_NAMED else f"{named} and {total - NUM_NAMED} more"
