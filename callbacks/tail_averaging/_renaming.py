"""Find the tensors of a saved average in a module whose names have changed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from lightning_sgd.functional.layers import plain_name


def renamer(names: Collection[str], moved: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function from a saved name to one of ``names``, across ``torch.compile`` and pruning; else to itself."""
    # `torch.nn.utils.prune` renames `weight` to `weight_orig`, and back when the pruning is made permanent.
    by_plain_name = {f"{plain_name(name)}_orig": name for name in names}
    pruned = (name for name in names if mask_name(name) in names)
    by_plain_name |= {plain_name(name).removesuffix("_orig"): name for name in pruned}
    by_plain_name |= {plain_name(name): name for name in names}

    def rename(name: str) -> str:
        name = moved.get(name, name)
        return name if name in names else by_plain_name.get(plain_name(name), name)

    return rename


def mask_name(name: str) -> str:
    """Return the name that the pruning mask of a parameter would have; empty if it cannot have one."""
    return f"{name.removesuffix('_orig')}_mask" if name.endswith("_orig") else ""


def renamed(state: Mapping[str, Any], rename: Callable[[str], str]) -> dict[str, Any]:
    """Return a state of ``TailAveraging`` under other names; no tensor is copied."""
    by_name = state.keys() & {"statistics", "last_iterate", "last_weights", "saved_samples"}
    norms = (rename(f"{name}.running_mean") for name in state.get("frozen_norms", ()))
    return {
        **state,
        **{key: {rename(name): x for name, x in state[key].items()} for key in by_name},
        "names": [list(map(rename, tied)) for tied in state["names"]],
        "frozen_norms": [name.removesuffix(".running_mean") for name in norms],
    }
