"""Load another optimizer's state: keep the compatible entries and drop the rest."""

from __future__ import annotations

from collections.abc import Set
from typing import Any, NamedTuple

from torch.optim.optimizer import Optimizer, StateDict

_COMMON_SETTINGS = frozenset({"lr", "weight_decay", "maximize", "foreach", "fused"})
# Not settings: what torch itself and its schedulers keep in a group.
_ALWAYS_KEPT = frozenset({"params", "param_names", "initial_lr"})


class Relative(NamedTuple):
    """A torch optimizer with compatible state.

    Attributes:
        marks: Settings that identify its parameter groups.
        settings: Settings of the same meaning, besides those that most optimizers have.
        states: States of the same meaning.
    """

    marks: Set[str]
    settings: Set[str]
    states: Set[str]


def sgd_relative(*settings: str) -> Relative:
    """Return ``torch.optim.SGD`` as a relative that shares these settings."""
    return Relative({"momentum", "dampening", "nesterov"}, {*settings}, {"momentum_buffer"})


def adam_relative(*settings: str) -> Relative:
    """Return ``torch.optim.Adam`` as a relative that shares these settings."""
    states = {"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "step"}
    return Relative({"betas", "eps", "amsgrad"}, {*settings}, states)


def translate(
    state_dict: StateDict, optimizer: Optimizer, relative: Relative | None
) -> tuple[StateDict, str]:
    """Return the compatible part of another optimizer's state, and a message that describes it.

    From an unrelated optimizer only the learning rate is kept, to stay consistent with the scheduler's state.

    Args:
        relative: The optimizer whose states mean the same.
    """
    saved_groups = state_dict["param_groups"]
    names = set().union(*saved_groups)
    settings = {"lr"}
    states: set[str] = set()
    if relative is not None and relative.marks <= names:
        settings = {*_COMMON_SETTINGS, *relative.settings}
        states = {*relative.states}
    if any(saved.get("decoupled_weight_decay") for saved in saved_groups):
        # AdamW shrinks the parameters by this number; here it is added to the gradient.
        settings -= {"weight_decay"}
    own = set().union(*optimizer.param_groups)
    # Keys that are no settings belong to a scheduler or to the user, who has put them into the present groups, too.
    kept = _ALWAYS_KEPT | (settings & own) | (own - optimizer.defaults.keys())
    groups = [{key: saved[key] for key in saved if key in kept} for saved in saved_groups]
    # Users may keep entries of their own beside those of the parameters.
    saved_states = {k: v for k, v in state_dict["state"].items() if isinstance(v, dict)}
    state = {key: _chosen(values, states) for key, values in saved_states.items()}
    taken = sorted(names & kept - _ALWAYS_KEPT) + sorted(set().union(*state.values()))
    dropped = _state_names(saved_states) - _state_names(state) | names - kept
    sentence = (
        f"{type(optimizer).__name__} has loaded the state of another optimizer. Kept: {', '.join(taken)}. "
        f"Dropped: {', '.join(sorted(dropped)) or 'nothing'}."
    )
    return {**state_dict, "state": state, "param_groups": groups}, sentence


def _chosen(values: Any, names: Set[str]) -> dict[str, Any]:
    # SGD without momentum writes None for its buffer.
    return {name: values[name] for name in values if name in names and values[name] is not None}


def _state_names(state: dict[Any, Any]) -> set[str]:
    return set().union(*state.values())
