"""Tell from a rank's samples whether its whole model has returned to earlier weights."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

MAX_REMEMBERED = 2**15
"""Hashes of samples that are kept; a step adds one."""


@dataclass
class History:
    """What a rank knows of its weights.

    Attributes:
        seen: The hashes of all samples, numbered in the order in which they first occurred.
        offset: Keeps them valid when further parameters are sampled.
        previous: The hash of the weights from which the last batch took its first step.
        recent: Samples of that ``batch``, of the last ``step``, and of the ``own`` and ``common`` weights after it.
        has_returned: Whether the model has returned, and no step has acted on that yet.
        is_back: Whether it had returned when the last validation ended; hooks may still undo that.
        loaded: Names of the parameters that ``load_state_dict`` has written since the last step.
    """

    seen: dict[int, int] = field(default_factory=dict)
    offset: int = 0
    previous: int | None = None
    recent: dict[str, Tensor] = field(default_factory=dict)
    has_returned: bool = False
    is_back: bool = False
    loaded: list[str] = field(default_factory=list)

    def remember(self, key: int) -> None:
        """Note the hash of weights to which the rank may return."""
        self.seen.setdefault(key, next(reversed(self.seen.values()), 0) + 1)
        if len(self.seen) > MAX_REMEMBERED:
            del self.seen[next(iter(self.seen), key)]

    def add_step(self, key: int, trace: list[Tensor], *, is_new_batch: bool) -> None:
        """Add the weights from which a step starts."""
        is_return = self.is_return(key, trace, is_new_batch=is_new_batch)
        self.has_returned, self.is_back = self.has_returned or is_return, False
        self.previous = key if is_new_batch or is_return else self.previous
        self.remember(key)

    def is_return(self, key: int, trace: list[Tensor], *, is_new_batch: bool) -> bool:
        """Tell whether user code has put back weights from before the last batch.

        Args:
            key: The hash of the present weights.
            trace: Checksums of one parameter: before and after the last step, at the start of a batch and at its
                backward pass if these have followed, and now.
            is_new_batch: Whether this batch has not stepped yet.
        """
        before, after, *between, now = map(int, trace) if len(trace) > 2 else (0, 0, 0)
        if self.previous not in self.seen or before != after == now:
            return False  # steps of fixed size may lead to known weights by themselves
        if key == self.previous:
            # The step was undone. Extragradient does so after it has taken a gradient there, and a mask in every step.
            is_trial = len(between) > 1 and now not in between
            return is_new_batch and now != after and not is_trial and len(self.seen) > 1
        # A run that repeats its steps after a rollback meets known weights too, but later ones.
        return self.seen[key] < self.seen[self.previous] if key in self.seen else self.is_back

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes as plain data."""
        seen = torch.tensor(list(self.seen), dtype=torch.int64, device="cpu")
        return {key: copy(x) for key, x in vars(self).items()} | {"seen": seen}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> History:
        """Restore any part of :meth:`state_dict`, or the state of 0.5.0."""
        if "last" in state:
            own = {} if state["last"] is None else {"own": state["last"].view(torch.int64)}
            is_certain = bool(state["edit"]) and state["edit"][3]
            state = state | {"recent": own, "has_returned": is_certain}
        seen = {key: i for i, key in enumerate(state["seen"].tolist() if state else ())}
        return cls(
            **{key: copy(state[key]) for key in vars(cls()) if key in state} | {"seen": seen}
        )
