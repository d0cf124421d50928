"""Write the average into the ``state_dict`` of checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, TypeVar

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelPruning
from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor, nn

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.checkpoints import replace_entries_, wrap_dump_checkpoint
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.protocols import SavesRanks
from lightning_sgd._tensors.shards import full_tensor, is_sharded
from lightning_sgd.callbacks.tail_averaging._renaming import mask_name
from lightning_sgd.callbacks.tail_averaging.averaged_weights import named_tensors
from lightning_sgd.callbacks.tail_averaging.last_weights import sample_weights

T = TypeVar("T")


class WeightsOnlyCheckpoints:
    """Replaces entries of ``state_dict`` after all hooks: a weights-only checkpoint calls those of no callback."""

    def __init__(self) -> None:
        self._patches = Patches()

    def attach(
        self, trainer: Trainer, get_values: Callable[[], Mapping[str, Tensor]], *, is_kept: bool
    ) -> None:
        """Save what ``get_values`` returns, which all ranks call together, until :meth:`detach`.

        If the average ``is_kept``, full checkpoints hold it too, even where a hook has read the module anew.
        """

        def dump(original: Callable[..., dict[str, Any]], weights_only: bool | None = None) -> Any:
            # ModelPruning replaces `state_dict` by the module's, which would undo what we have written into it.
            callbacks = sorted(trainer.callbacks, key=lambda x: not is_instance(x, ModelPruning))  # type: ignore[attr-defined]  # set by a connector
            with Patches() as patches:
                patches.replace(trainer, "callbacks", callbacks)
                checkpoint = original(weights_only)
            if weights_only and (values := get_values()):
                write_average(checkpoint, values, trainer)
            elif is_kept and not isinstance(trainer.strategy, SavesRanks):
                state = checkpoint.get("state_dict", {})
                names = _names_by_memory(state, trainer.lightning_module)
                values = get_values() if names else {}
                by_key = {key: values[name] for key, name in names.items() if name in values}
                replace_entries_(state, by_key)
            return checkpoint

        self.detach()
        wrap_dump_checkpoint(self._patches, trainer, dump)

    def detach(self) -> None:
        """Restore Lightning's behavior."""
        self._patches.remove()

    def __getstate__(self) -> dict[str, Any]:
        """Leave the trainer out of copies."""
        return {"_patches": Patches()}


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
    values = dict(values)
    masks = dict(trainer.lightning_module.named_buffers(remove_duplicate=False))
    for name in [name for name in values if name not in state and mask_name(name) in masks]:
        value = values.pop(name)  # the checkpoint has made the pruning permanent
        values[name.removesuffix("_orig")] = value * masks[mask_name(name)].to(value)
    return (
        values if any(map(is_sharded, state.values())) else gathered(values, trainer.is_global_zero)
    )


def _names_by_memory(state: Mapping[str, Any], module: nn.Module) -> dict[str, str]:
    """Name the entries that share memory with the module's tensors, whatever keys a hook or peft has given them."""
    names = {memory: name for name, memory in _addresses(named_tensors(module)).items()}
    return {key: names[memory] for key, memory in _addresses(state).items() if memory in names}


def _addresses(entries: Mapping[str, Any]) -> dict[str, tuple[int, torch.Size]]:
    plain = {key: x for key, x in entries.items() if type(x) in (Tensor, nn.Parameter)}
    return {key: (x.data_ptr(), x.shape) for key, x in plain.items() if x.layout == torch.strided}


def save_average(
    checkpoint: dict[str, Any], values: Mapping[str, Tensor], trainer: Trainer
) -> dict[str, Any]:
    """Make the average the model of a full checkpoint, and return the entries that resuming needs; a collective."""
    last = write_average(checkpoint, values, trainer)
    return {"last_iterate": last, "saved_samples": sample_weights(values, values)}


def write_average(
    checkpoint: dict[str, Any], values: Mapping[str, Tensor], trainer: Trainer
) -> dict[str, Tensor]:
    """Replace entries of ``state_dict``, and return what they held, unless the strategy saves that; a collective."""
    state = checkpoint.get("state_dict", {})
    if isinstance(trainer.strategy, SavesRanks):  # which has yet to read this rank's weights there
        trainer.strategy.save_instead(as_saved(values, state, trainer))
        return {}
    values = as_saved(values, state, trainer)
    if not (state or trainer.is_global_zero):
        return {}
    names = _names_by_memory(state, trainer.lightning_module)
    names |= {key: key for key in state if key in values}
    by_key = {key: values[name] for key, name in names.items() if name in values}
    saved = set(by_key.values())
    if missing := [name for name, value in values.items() if value not in saved]:
        warn_at_user_line(
            f"The checkpoint's `state_dict` has no entry `{missing[0]}`, so its average is not saved. Keep the "
            "module's keys, or read the average from a full checkpoint with `average_of`."
        )
    return replace_entries_(state, by_key)
