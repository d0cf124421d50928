"""What must not be beside an average of the weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lightning.pytorch import Callback, Trainer

from lightning_sgd._inputs.validation import Words, expect

AVERAGES = {"WeightAveraging", "StochasticWeightAveraging"}
"""Callbacks of Lightning by name, because earlier versions do not have all of them."""


def _must_keep(average: Any) -> bool:
    return average.keep_average is True


def _is_in_use(average: Any) -> bool:
    return bool(average.use_for) or _must_keep(average)


def is_only_average_in_use(trainer: Trainer, own: Callback) -> bool:
    """Tell whether no other instance evaluates its average, or leaves it in the module."""
    others = (x for x in trainer.callbacks if isinstance(x, type(own)) and x is not own)  # type: ignore[attr-defined]  # set by a connector
    return not any(map(_is_in_use, others))


def refuse_other_averages(trainer: Trainer, own: Callback, use_for: Sequence[str]) -> None:
    """Raise a ``ValueError`` if another callback would put weights of its own in place of ours."""
    for other in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
        if isinstance(other, type(own)) and other is not own:
            both = [entry for entry in use_for if entry in getattr(other, "use_for", ())]
            remedy = "Leave `use_for` empty for all but one: `average_of` reads the others."
            got = Words(f"{both} twice")
            expect(not both, "use_for", "different for each average", got, remedy)
            is_alone = not _must_keep(other) or not _is_in_use(own)
            expect(is_alone, "keep_average", "on the only average in use", Words("two"), remedy)
        if any(kind.__name__ in AVERAGES for kind in type(other).__mro__):
            got = Words(f"both {type(other).__name__} and {type(own).__name__}")
            remedy = "Remove one of them."
            expect(False, "callbacks", "limited to one kind of weight averaging", got, remedy)
