"""The record of skipped steps, which reaches rank 0 without a wait, and its finding."""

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
    """Why a step is bad. Checkpoints and findings have the values."""

    LOSS = "non_finite_loss"
    GRADIENT = "non_finite_gradient"
    SPIKE = "spike"


@dataclass(frozen=True, kw_only=True)
class BadStep:
    """A step that was skipped.

    Attributes:
        ranks: Those whose loss was not finite, or else all that have contributed to the gradient.
        layer: The last one whose gradient was not finite, or the one with the largest part of a spike.
        ratio: Of a spike to the recent median.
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
        if self.cause is Cause.SPIKE:
            layer = f", with its largest part in `{self.layer}`" if self.layer else ""
            return f"the gradient norm{where} was {self.ratio:.3g} times its median{layer}"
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


class SkipLog:
    """The skipped steps that this rank knows of, by the first rank of the group that has skipped them.

    A replica that skips alone cannot wait for the others, so it leaves its record in the store of the process group.
    """

    def __init__(self) -> None:
        self._by_rank: dict[int, _Skips] = {}

    @property
    def count(self) -> int:
        """The number of skipped steps; a step counts once for each replica that has skipped it alone."""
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

    def finding(self, num_ranks: int) -> Finding:
        """Return the warning about the skipped steps, or that there were none."""
        if not self.count:
            return Finding(severity="ok", code="no_bad_steps", summary="no step was skipped.")
        listed = (step for skips in self._by_rank.values() for step in skips.first)
        steps = sorted(listed, key=lambda each: (each.step, each.ranks))[:MAX_LISTED]
        first, *later = [f"At step {x.step}, {x.describe(num_ranks)}." for x in steps]
        numbers = [each.step for each in steps]
        if self.count == 1:
            summary = f"step {numbers[0]} was skipped: {steps[0].describe(num_ranks)}."
        else:
            summary = f"{self.count} steps were skipped: {_listed(numbers, self.count)}. {first}"
        return Finding(
            severity="warning",
            code="skipped_steps",
            summary=summary,
            action="Check the saved batches. If they are sound, lower the learning rate.",
            details=sentences(*later),
            values={
                "num_skipped": self.count,
                "steps": numbers,
                "causes": [each.cause.value for each in steps],
                "ranks": [each.ranks for each in steps],
                "layers": [each.layer for each in steps],
            },
        )


def _listed(numbers: Sequence[int], total: int) -> str:
    named = ", ".join(map(str, numbers[:NUM_NAMED]))
    return named if total <= NUM_NAMED else f"{named} and {total - NUM_NAMED} more"
