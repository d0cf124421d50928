"""Write the average into weights-only checkpoints, for which Lightning calls no callback."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, TypeVar

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelPruning
from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.checkpoints import (
    watch_weights_only_checkpoints,
    wrap_dump_checkpoint,
)
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.shards import full_tensor, is_sharded, local_part
from lightning_sgd.callbacks.tail_averaging._renaming import mask_name

T = TypeVar("T")


class WeightsOnlyCheckpoints:
    """Replaces entries of ``state_dict`` in the weights-only checkpoints of a trainer."""

    def __init__(self) -> None:
        self._patches = Patches()

    def attach(self, trainer: Trainer, get_values: Callable[[], Mapping[str, Tensor]]) -> None:
        """Save what ``get_values`` returns, which all ranks call together, until :meth:`detach`."""

        def dump(original: Callable[..., dict[str, Any]], weights_only: bool | None = None) -> Any:
            # ModelPruning replaces `state_dict` by the module's, which would undo what we have written into it.
            callbacks = sorted(trainer.callbacks, key=lambda x: not is_instance(x, ModelPruning))  # type: ignore[attr-defined]  # set by a connector
            with Patches() as patches:
                patches.replace(trainer, "callbacks", callbacks)
                checkpoint = original(weights_only)
            if weights_only and (values := get_values()):
                write_average(checkpoint, values, trainer)
            return checkpoint

        self.detach()
        wrap_dump_checkpoint(self._patches, trainer, dump)

    def detach(self) -> None:
        """Restore Lightning's behavior."""
        self._patches.remove()

    def __getstate__(self) -> dict[str, Any]:
        """Leave the trainer out of copies."""
        return {"_patches": Patches()}


@cache
def check_saves_after_fit(check: Callable[[Trainer, Mapping[str, Any]], None]) -> None:
    """Pass ``check`` the ``state_dict`` of every weights-only checkpoint that is saved outside a run."""

    def after_fit(trainer: Trainer, checkpoint: dict[str, Any]) -> None:
        if trainer.state.finished:
            check(trainer, checkpoint.get("state_dict", {}))

    # For all trainers, and for good: if `fit` forks or spawns, no hook ever runs in the main process.
    watch_weights_only_checkpoints(Patches(), after_fit)


def gathered(state: T, keep: bool) -> T:
    """Gather a container's sharded tensors to the CPU, one at a time; ranks that do not ``keep`` get empty ones."""

    @cache  # tied weights once
    def gather(tensor: Tensor) -> Tensor:
        if not is_sharded(tensor):
            return tensor
        full = full_tensor(tensor)
        return full.cpu() if keep else torch.empty(0)

    result: T = apply_to_collection(state, Tensor, gather)
    return result


def as_saved(
    values: Mapping[str, Tensor], state: Mapping[str, Any], trainer: Trainer
) -> Mapping[str, Tensor]:
    """Return the values sharded if a checkpoint's ``state`` is, and otherwise gathered on rank 0; a collective."""
    values, masks = (
        dict(values),
        dict(trainer.lightning_module.named_buffers(remove_duplicate=False)),
    )
    for name in [name for name in values if name not in state and mask_name(name) in masks]:
        value = values.pop(name)  # the checkpoint has made the pruning permanent
        values[name.removesuffix("_orig")] = value * masks[mask_name(name)].to(value)
    return (
        values if any(map(is_sharded, state.values())) else gathered(values, trainer.is_global_zero)
    )


def warn_unless_average(state: Mapping[str, Any], values: Mapping[str, Tensor]) -> None:
    """Warn if a weights-only checkpoint lacks the average."""
    pairs = ((state[name], value) for name, value in values.items() if name in state)
    if not all(local_part(saved).equal(local_part(value.to(saved))) for saved, value in pairs):
        warn_at_user_line(
            "This weights-only checkpoint holds the module's weights, not the average that TailAveraging "
            "validated. To save the average, save inside `with callback.in_place(module):`."
        )


def write_average(
    checkpoint: dict[str, Any], values: Mapping[str, Tensor], trainer: Trainer
) -> dict[str, Tensor]:
    """Replace entries of ``state_dict``, and return what they held; a collective."""
    state = checkpoint.get("state_dict", {})
    values = as_saved(values, state, trainer)
    if not (state or trainer.is_global_zero):
        return {}
    replaced = {name: state[name] for name in values if name in state}
    # Copies, because an asynchronous writer may outlast the next update. Tied weights are copied once.
    likes = {value: state[name] for name, value in values.items() if name in state}
    copies = {value: value.to(like, copy=True) for value, like in likes.items()}
    state.update({name: copies[value] for name, value in values.items() if name in state})
    if missing := [name for name, value in values.items() if value not in copies]:
        warn_at_user_line(
            f"The checkpoint's `state_dict` has no entry `{missing[0]}`, so its average is not saved. Keep the "
            "module's keys, or read the average from a full checkpoint with `average_of`."
        )
    return replaced
