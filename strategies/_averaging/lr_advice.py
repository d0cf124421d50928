"""Tell users who have not turned the compensation on that averaging shortens their optimizer's steps."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from inspect import unwrap

from torch.optim import Optimizer

from lightning_sgd._run.finding import Finding
from lightning_sgd.strategies._averaging.compensation import Kind, ProbeError, innermost, probe

RAISE_IT = "raise it, by up to the square root of the number of replicas"
"""The remedy where the compensation is not available."""

MAX_GROUPS = 8
"""Parameter groups to probe. The other ranks wait for it, and an optimizer may have a group for each tensor."""

_TRUSTED = "torch.optim.", "lightning_sgd."


class Steps(Enum):
    """What is known about the steps of an optimizer."""

    PROPORTIONAL = auto()
    NORMALIZED = auto()
    FOREIGN = auto()  # not probed
    UNSCALABLE = auto()  # the probe has failed, and so would the compensation


def classify(optimizer: Optimizer) -> Steps:
    """Probe the optimizer if its ``step`` is torch's or ours.

    Any other ``step`` is not run, because it may communicate or have other side effects.
    """
    optimizer = innermost(optimizer)
    own = type(optimizer)
    trusted = (cls for cls in own.__mro__ if f"{cls.__module__}.".startswith(_TRUSTED))
    base = next((cls for cls in trusted if issubclass(cls, Optimizer)), None)
    if base is None or unwrap(own.step) is not unwrap(base.step):
        return Steps.FOREIGN
    try:
        kinds = probe(optimizer, cls=base, max_groups=MAX_GROUPS)
    except ProbeError:
        return Steps.UNSCALABLE
    return Steps.PROPORTIONAL if set(kinds) == {Kind.PROPORTIONAL} else Steps.NORMALIZED


def advise_of_short_steps(optimizers: Sequence[Optimizer], remedy: str) -> list[Finding]:
    """Return the advice for the start message; empty if all steps are proportional to their gradients."""
    names = {classify(each): type(each).__name__ for each in optimizers if each.param_groups}
    effect = "a learning rate tuned for DDP acts as a smaller one"
    if name := names.get(Steps.NORMALIZED):
        summary = f"averaging shortens the steps of {name}, so {effect}."
    elif name := names.get(Steps.FOREIGN) or names.get(Steps.UNSCALABLE):
        summary = f"if {name} normalizes its steps as Adam does, {effect}."
        if Steps.FOREIGN not in names:
            remedy = RAISE_IT
    else:
        return []
    return [_shortened_steps(summary, f"To compensate, {remedy}.", factor=None)]


def advise_of_factor(factor: float) -> Finding:
    """Return the advice for the closing message, given by how much the steps were shortened."""
    summary = f"averaging shortened the steps by about {factor:.1f}×."
    return _shortened_steps(
        summary, "With DDP's learning rate, try `lr_compensation=True`.", factor
    )


def _shortened_steps(summary: str, action: str, factor: float | None) -> Finding:
    # No warning, since the learning rate may have been tuned for this strategy.
    return Finding(
        severity="info",
        code="shortened_steps",
        summary=summary,
        action=action,
        values={"factor": factor},
    )
