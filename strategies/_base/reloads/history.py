"""Tell a reload from a modification, by the samples that a rank has had so far."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.weight_samples import is_rewritten, is_same, mean_change
from lightning_sgd.strategies._comm.fingerprints import fingerprint

if TYPE_CHECKING:
    from lightning_sgd.strategies._base.reloads.sampler import Sampler

MAX_REMEMBERED = 2**15
"""Hashes of earlier samples that are kept; a step adds two at most."""

FAR = 10
"""An edit stands out if it is this many times as large as the recent edits, or as a step."""


class Edit(NamedTuple):
    """An edit that may be a reload. The lists have one entry per sampled parameter.

    Attributes:
        is_certain: Whether it is one without a comparison of the ranks: this one had these weights before, or has
            moved by far more than the steps of a round.
        is_far: Whether it is much larger than a step.
    """

    changed: list[bool]
    rewritten: list[bool]
    hashes: list[int]
    is_certain: bool
    is_far: bool = False


@dataclass
class History:
    """The samples of one rank.

    Attributes:
        last: The latest sample.
        edit: An edit that no step has taken yet.
        seen: The hashes of all samples, oldest first.
        fresh: The hash of the sample after the last step, and those that are new since.
        previous: The hash of the sample before the last step.
        first: The sample before the first step.
        has_moved: For each row, whether it has differed from that one before any step.
        is_replay: Whether the last step has repeated an earlier one, so that a clamp leads to known weights too.
        step_size: The size of a step; it falls at once and rises slowly, so that a spike does not count.
        recent: The sizes of the edits after each of the last steps.
    """

    last: Tensor | None = None
    edit: Edit | None = None
    seen: dict[int, None] = field(default_factory=dict)
    fresh: list[int] = field(default_factory=list)
    previous: int | None = None
    first: Tensor | None = None
    has_moved: Tensor | bool = False
    is_replay: bool = False
    step_size: float = math.inf
    recent: list[float] = field(default_factory=lambda: [0.0])

    def add_step(self, new: Tensor) -> None:
        """Add the sample after a step."""
        key = fingerprint([new])
        if self.last is not None:
            size = mean_change(self.last[:-1], new[:-1])
            self.step_size = min(size or math.inf, 1.1 * self.step_size)
        self.is_replay = key in self.seen and key != self.previous
        self.last, self.fresh, self.recent = new, [key], [*self.recent[-3:], 0.0]
        self.remember(key)

    def add_edit(self, new: Tensor, sampler: Sampler, trained: list[Tensor]) -> None:
        """Add a sample after user code has run."""
        key = fingerprint([new])
        if self.last is not None and [key] != self.fresh[:1]:  # else hooks have undone their edits
            edit, size = self.classify(self.last, new, sampler, trained)
            self.edit, self.recent[-1] = edit or self.edit, self.recent[-1] + size
        self.first = new if self.first is None else self.first
        self.has_moved = (new != self.first).any(1) | self.has_moved
        self.last, self.previous = new, key
        self.remember(key)

    def remember(self, key: int) -> None:
        """Note the hash of weights to which the rank may return."""
        if key not in self.seen and key not in self.fresh:
            self.fresh.append(key)
        self.seen[key] = None
        if len(self.seen) > MAX_REMEMBERED:
            del self.seen[next(iter(self.seen), key)]

    def classify(
        self, old: Tensor, new: Tensor, sampler: Sampler, trained: list[Tensor]
    ) -> tuple[Edit | None, float]:
        """Return the edit between two samples unless it is a modification, and what it adds to the recent ones."""
        if old.equal(new):
            return None, 0.0
        key, is_kept, is_trained = fingerprint([new]), is_same(old, new), sampler.mask(trained)
        differs = ~is_kept.all(1)
        if self.first is not None:  # code that trains only some rows restores the others
            differs &= (new != self.first).any(1) | self.has_moved
        old, new, is_kept, changed = old[:-1], new[:-1], is_kept[:-1], differs[:-1] & is_trained
        rewritten = changed & is_rewritten(old, new, sampler.lengths, sampler.eps)
        # A mask may undo a step for the whole sample. If only the checksum differs, the step has missed the rest.
        if key == self.previous and not (rewritten.any() or is_kept.all()):
            return None, 0.0
        is_known = key in self.seen and key not in self.fresh[1:]
        is_return = is_known and not self.is_replay and bool(changed.any() or differs[-1])
        size = 0.0 if is_return else mean_change(old[rewritten], new[rewritten])
        is_far = size > FAR * self.step_size
        if is_return:
            changed = is_trained  # also those that training has moved only outside of their samples
        else:
            # An edit recurs if a recent one had a similar size. If it is much larger than a step, two must have had.
            if size <= FAR * sorted([0.0, *self.recent])[-1 - is_far]:
                return None, size
            changed &= is_kept.double().mean(1) < 0.5  # a clamp beside it stays a modification
        hashes = [fingerprint([row]) for row in new]
        is_certain = is_return or size > FAR**2 * self.step_size
        return Edit(changed.tolist(), rewritten.tolist(), hashes, is_certain, is_far), size

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes as plain data."""
        seen = torch.tensor(list(self.seen), dtype=torch.int64, device="cpu")
        lists = {"fresh": [*self.fresh], "recent": [*self.recent], "edit": [*(self.edit or ())]}
        return vars(self) | {"seen": seen} | lists

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> History:
        """Restore :meth:`state_dict`."""
        edit = Edit(*state["edit"]) if state["edit"] else None
        return cls(**state | {"seen": dict.fromkeys(state["seen"].tolist()), "edit": edit})
