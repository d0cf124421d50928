"""The start of tail averaging, given as a step or as a fraction of the run."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from lightning_sgd._inputs.validation import expect, is_whole
from lightning_sgd._run.length import count_steps, num_batches_done, num_training_steps

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def expect_tail_start(start: int | float, argument: str) -> None:
    """Raise a ``ValueError`` unless ``start`` is a step or a fraction in [0, 1).

    Args:
        start: A step if it is an ``int``, a fraction if it is a ``float``.
    """
    is_share = isinstance(start, float)
    valid = 0 <= start < 1 if is_share else is_whole(start)
    remedy = "For example, 0.5 starts halfway through the run and 500 starts at step 500."
    expect(valid, argument, "a step or a fraction in [0, 1)", start, remedy)


def is_before_tail(trainer: Trainer, start: float) -> bool:
    """Return whether the current batch precedes the tail.

    For manual optimization, whose batches may make any number of steps.
    """
    is_before = num_batches_done(trainer) <= start * count_steps(trainer)
    # Lightning ends the training at whichever comes first.
    return is_before and (trainer.max_steps < 0 or trainer.global_step <= start * trainer.max_steps)


def num_steps_before_tail(trainer: Trainer, start: int | float, argument: str) -> int:
    """Return the number of optimizer steps before the tail.

    To be called in ``on_train_start``.

    Args:
        start: A step if it is an ``int``, a fraction if it is a ``float``.

    Raises:
        ValueError: If ``start`` is a fraction and the length of the run is unknown.
    """
    if not isinstance(start, float):
        return start
    num_steps = num_training_steps(trainer)
    known = math.isfinite(num_steps)
    remedy = f"Set `{argument}` to an integer, or set `Trainer(max_steps=...)`."
    expect(known, argument, "a step where the length of training is unknown", start, remedy)
    return int(start * num_steps)
