"""Give some parameters settings of their own while an optimizer makes its step, and only then."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

_WHOLE: WeakKeyDictionary[Optimizer, list[list[Tensor]]] = WeakKeyDictionary()
"""The parameters of each group while they are divided; shared by all instances of the callback."""


class StepSettings(NamedTuple):
    """Settings for the length of a step.

    Attributes:
        params: For which parameters, by ``id``: the hash of a tensor takes ten times as long.
    """

    params: frozenset[int]
    has_decay: bool
    lr_factor: float = 1.0


Choose: TypeAlias = Callable[[], Iterable[StepSettings]]


def attach(optimizer: Optimizer, choose: Choose) -> list[RemovableHandle]:
    """Let every step of an optimizer take these settings; returns what to remove afterwards.

    The groups are divided after the closure, in which Lightning runs the training step and all hooks, and are whole
    again after the step. So schedulers, which keep a list with a value for each group, clipping, other callbacks and
    checkpoints see the groups that the user made.

    Args:
        optimizer: The optimizer.
        choose: Returns the settings for the next step.
    """

    def before_step(
        _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:  # as with a GradScaler
            divide_groups(optimizer, choose())
            return None

        def closure_then_divide() -> Any:
            merge_groups(optimizer)  # some optimizers call a closure several times
            loss = closure()
            divide_groups(optimizer, choose())
            return loss

        if len(args) > 1:
            return (args[0], closure_then_divide, *args[2:]), kwargs
        return args, {**kwargs, "closure": closure_then_divide}

    def after_step(*_: Any) -> None:
        merge_groups(optimizer)

    return [
        optimizer.register_step_pre_hook(before_step),
        optimizer.register_step_post_hook(after_step),
    ]


def divide_groups(optimizer: Optimizer, settings: Iterable[StepSettings]) -> None:
    """Move parameters with settings of their own into further groups, until :func:`merge_groups`."""
    groups = optimizer.param_groups
    # The first instance of the callback keeps them: a second one finds groups that are divided already.
    _WHOLE.setdefault(optimizer, [group["params"] for group in groups])
    for params, has_decay, lr_factor in settings:
        for group in list(groups):
            if lr_factor == 1.0 and (has_decay or not group.get("weight_decay")):
                continue
            chosen = [param for param in group["params"] if id(param) in params]
            if chosen:
                # The first group stays the same dictionary, because some optimizers keep counts in it.
                group["params"] = [param for param in group["params"] if id(param) not in params]
                own = {"lr": group["lr"] * lr_factor} | ({} if has_decay else {"weight_decay": 0.0})
                groups.append({**group, "params": chosen, **own})


def merge_groups(optimizer: Optimizer) -> None:
    """Undo :func:`divide_groups`; without effect if the groups are whole."""
    whole = _WHOLE.pop(optimizer, None)
    if whole is not None:
        del optimizer.param_groups[len(whole) :]
        for group, params in zip(optimizer.param_groups, whole, strict=True):
            group["params"] = params
