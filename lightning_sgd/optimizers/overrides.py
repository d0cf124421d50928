"""Let an optimizer step with other settings than those that its schedulers and checkpoints see."""

from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

_STACKS: WeakKeyDictionary[Optimizer, list[list[dict[str, tuple[Any, Any]]]]] = WeakKeyDictionary()
"""For each override of all plug-ins, and each parameter group, the old and new values."""


def override(optimizer: Optimizer, settings: list[dict[str, Any]]) -> int:
    """Update each parameter group until :func:`restore`, and return the number of earlier overrides."""
    pairs = list(zip(optimizer.param_groups, settings, strict=True))
    stack = _STACKS.setdefault(optimizer, [])
    stack.append([{key: (group[key], x) for key, x in new.items()} for group, new in pairs])
    for group, new in pairs:
        group.update(new)
    return len(stack) - 1


def restore(optimizer: Optimizer, num_kept: int = 0, *, keeps_writes: bool = False) -> None:
    """Undo the overrides, and what was assigned over them unless it ``keeps_writes``."""
    stack = _STACKS.get(optimizer, [])
    while len(stack) > num_kept:
        for group, changes in zip(optimizer.param_groups, stack.pop(), strict=False):
            for key, (old, new) in changes.items():
                if group[key] is new or not keeps_writes:
                    group[key] = old


def scheduled_lrs(optimizer: Optimizer) -> list[Any]:
    """Return the learning rates from before any override."""
    lrs = dict(enumerate(group["lr"] for group in optimizer.param_groups))
    for groups in reversed(_STACKS.get(optimizer, [])):
        lrs |= {index: each["lr"][0] for index, each in enumerate(groups) if "lr" in each}
    return list(lrs.values())
