"""Read the average of the weights from a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from pickle import UnpicklingError  # noqa: TID251 - only the exception
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._run.protocols import LAST_ITERATE
from lightning_sgd.callbacks.tail_averaging._renaming import renamed, renamer
from lightning_sgd.callbacks.tail_averaging.averaged_weights import read_average

PREFIX = "TailAveraging{"
"""Beginning of the key of each instance among the states of the callbacks."""


def average_of(
    checkpoint: str | Path | Mapping[str, Any], key: str | None = None
) -> dict[str, Tensor]:
    """Return the weights that :class:`TailAveraging` has averaged, as a state dictionary for the model.

    Tensors that are not averaged, such as frozen layers, are taken from ``state_dict``.

    Args:
        checkpoint: A file that Lightning wrote during a run with ``TailAveraging``, or what it holds.
        key: Which average, where there are several: the name of its state in ``checkpoint["callbacks"]``.

    Raises:
        ValueError: If there is no average, or there are several and ``key`` does not say which.

    Example:
        In the program that serves the model::

            model.load_state_dict(average_of("best.ckpt"))
    """
    if isinstance(checkpoint, (str, Path)):
        try:  # without running code that the file names
            checkpoint = torch.load(checkpoint, map_location="cpu", weights_only=True)
        except UnpicklingError as error:
            error.args = (
                f"{error}\n\nIf you trust the file, call `average_of(torch.load(path, weights_only=False))`.",
            )
            raise
        assert isinstance(checkpoint, Mapping)
    states = averages_in(checkpoint)
    remedy = (
        "Train with the `TailAveraging` callback, and save with `save_weights_only=False`. Load a weights-only "
        "checkpoint directly instead."
    )
    expect(len(states) > 0, "checkpoint", "one with an average", Words("one without"), remedy)
    if key is None:
        remedy = f"Choose one of {', '.join(map(repr, states))}."
        got = Words(f"{len(states)} averages")
        expect(len(states) == 1, "key", "given where there are several averages", got, remedy)
        key = next(iter(states))
    expect(key in states, "key", f"one of {', '.join(map(repr, states))}", key, "Copy one of them.")
    state = states[key]
    remedy = "Use a later checkpoint, or the unaveraged weights in `state_dict`."
    got = Words(f"one of step {checkpoint.get('global_step')}")
    is_begun = state["num_updates"] > 0
    expected = f"one from after step {state['start']}, where the average begins"
    expect(is_begun, "checkpoint", expected, got, remedy)
    found = dict(checkpoint["state_dict"])
    state = renamed(state, renamer(found, {}))
    values = {**read_average(state), **state["statistics"]}
    if values and found.keys().isdisjoint(values):
        remedy = "Do not rename the entries of `state_dict` when saving."
        got = Words(f"one without `{next(iter(values))}`")
        expect(False, "checkpoint", "one with the module's parameter names", got, remedy)
    return found | {name: x.to(found[name].dtype) for name, x in values.items() if name in found}


def averages_in(checkpoint: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the states of :class:`TailAveraging` in a checkpoint by their keys.

    Where each rank has averaged a model of its own, as with strategies of this package, that is the mean of all ranks,
    unless the strategy has given this rank its own part.
    """
    ranks = checkpoint.get("lightning_sgd", {}).get("ranks", [])
    states = checkpoint.get("callbacks") or {}
    found = {
        key: _mean_over_ranks(
            [part.get("callbacks", {}).get(key, state) for part in ranks] or [state]
        )
        for key, state in states.items()
        if key.startswith(PREFIX)
    }
    for key, state in found.items():
        if "saved_samples" in state and LAST_ITERATE in checkpoint:  # where a strategy has put it
            found[key] = {**state, "last_iterate": checkpoint[LAST_ITERATE]}
    return found


def _mean_over_ranks(states: Sequence[dict[str, Any]]) -> dict[str, Any]:
    first = states[0]
    if not first["has_diverged"]:
        return first

    def mean(index: int) -> dict[str, Any]:
        columns = zip(*(state["parts"][index]["values"] for state in states), strict=True)
        return {
            **first["parts"][index],
            "values": [torch.stack(column).mean(dim=0) for column in columns],
        }

    return {**first, "parts": [mean(index) for index in range(len(first["parts"]))]}
