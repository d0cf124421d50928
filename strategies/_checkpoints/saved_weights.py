"""Track the module's tensors through a checkpoint that hooks may have filtered, renamed or moved."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from lightning_sgd._lightning.checkpoints import replace_entries_
from lightning_sgd._run.protocols import LAST_ITERATE
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.shards import full_tensor, is_sharded, local_part, own_rows
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._weights.views import is_plain, view_of

_TRAINER_STATE = ("optimizer_states", "callbacks", "loops", "hyper_parameters")


class SavedWeights:
    """The state dictionary that Lightning received, and its entries before any hook changed them.

    Attributes:
        replacements: What the file's ``state_dict`` holds in place of some entries, by the module's names.
        swapped_out: The trained weights, if a callback has put others into the module.
    """

    def __init__(self, state: Mapping[str, Any]) -> None:
        self.state = state
        self._entries = dict(state)
        self._names = {id(x): name for name, x in state.items() if isinstance(x, Tensor)}
        self.replacements: Mapping[str, Tensor] = {}
        self.swapped_out: Mapping[str, Tensor] = {}

    @property
    def is_intact(self) -> bool:
        """Whether no hook has overwritten an entry."""
        return all(self.state.get(name, x) is x for name, x in self._entries.items())

    def substitutes(self, state: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the tensors of another model that a callback saves instead, as ``WeightAveraging`` does."""
        if state is self.state:
            return {}
        return {
            k: x for k, x in state.items() if isinstance(x, Tensor) and id(x) not in self._names
        }

    def gather_copied(
        self, checkpoint: Mapping[str, Any], own: dict[str, Any], inside: Collectives | None
    ) -> None:
        """Gather the sharded weights of which a hook saved full copies, as peft does, for :meth:`for_rank`.

        The ranks of a replica call this together. The first one finds the copies, because its shards are never empty.
        """
        copies = [x for x in _tensors_of_module(checkpoint).values() if not is_sharded(x)]
        names = [k for k in own if any(_is_gathered(x, self._entries.get(k)) for x in copies)]
        for name in inside.gather_texts("\n".join(names))[0].splitlines() if inside else names:
            self._entries[name] = full_tensor(self._entries[name])
            own[name] = full_tensor(own[name])

    def for_rank(
        self, checkpoint: Mapping[str, Any], own: Mapping[str, Any], identical: Iterable[Tensor]
    ) -> dict[str, Any]:
        """Return the checkpoint with this rank's weights in place of the averaged ones.

        Args:
            own: This rank's values by name; missing entries stay as they are.
            identical: Tensors to leave out, because the common checkpoint holds the value of every rank.
        """
        views = {view_of(tensor) for tensor in identical if is_plain(tensor)}
        omitted = {k for k, x in self._entries.items() if is_plain(x) and view_of(x) in views}
        own = dict(own)
        for name in self.swapped_out.keys() & own.keys() & self._entries.keys():
            # Weights that are equal on all ranks were not copied, so the module has the only version.
            if view_of(own[name]) == view_of(self._entries[name]):
                own[name] = self.swapped_out[name]
        diverged = [name for name in own if name not in omitted]

        def replace(state: Any, omitted: Collection[str] = (), *, is_deep: bool = True) -> Any:
            if not isinstance(state, Mapping):
                return state
            names = {key: self._name_of(key, state, diverged) for key in state}
            mine = {}
            for key, name in names.items():
                if name in omitted:
                    continue
                if name in own:
                    mine[key] = own[name]
                else:
                    mine[key] = replace(state[key]) if is_deep else state[key]
            is_same = not any(names.values()) and all(mine[key] is state[key] for key in mine)
            return state if is_same else mine

        # Only top-level dictionaries are completed from the common checkpoint when they are loaded.
        return {
            k: replace(x, omitted, is_deep=k not in _TRAINER_STATE) for k, x in checkpoint.items()
        }

    def with_replacements(self, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """Return the checkpoint with the :attr:`replacements`, and the replaced entries if a run can resume from it."""
        values = self.replacements
        state = checkpoint.get("state_dict")
        if not values or not state:
            return checkpoint
        # The module's hook may have renamed or cast the entries since.
        names = {key: key if key in values else self._name_of(key, state, values) for key in state}
        by_key = {key: values[name] for key, name in names.items() if name in values}
        checkpoint = {**checkpoint, "state_dict": dict(state)}
        replaced = replace_entries_(checkpoint["state_dict"], by_key)
        if "optimizer_states" in checkpoint:
            checkpoint[LAST_ITERATE] = replaced
        return checkpoint

    def missing_trainable(self, checkpoint: Mapping[str, Any], module: nn.Module) -> list[str]:
        """Return the trainable parameters that the checkpoint holds neither by name nor by value."""
        params = dict(module.named_parameters(remove_duplicate=False))
        known = params.keys() | dict(module.named_buffers(remove_duplicate=False)).keys()
        if not known.issuperset(self._names.values()):
            # The module's own `state_dict` renames entries, which cannot be traced.
            params = {name: p for name, p in params.items() if name in self._entries}
        missing = {p: name for name, p in params.items() if p.requires_grad}
        unnamed = []
        for place, entry in _tensors_of_module(checkpoint).items():
            name = self._names.get(id(entry), place[-1])
            if f"{name}_orig" in params:
                name = f"{name}_orig"  # saved after pruning
            if name in params:
                missing.pop(params[name], None)
            elif name not in known:
                unnamed.append(entry)
        for entry in unnamed:
            for param, name in missing.items():
                originals = self._entries.get(name), param
                if any(_is_copy(entry, x) or _is_gathered(entry, x) for x in originals):
                    del missing[param]
                    break
        return list(missing.values())

    def _name_of(self, key: str, state: Mapping[str, Any], diverged: Iterable[str]) -> str:
        """Return the module's name for an entry, or an empty string if it is not the module's."""
        entry = state[key]
        if id(entry) in self._names:
            return self._names[id(entry)]
        if state is self.state and key in self._entries:
            return key
        # A copy is recognized by its values, also under a new key such as peft gives it.
        candidates = [key] if key in self._entries else diverged
        return next((name for name in candidates if _is_copy(entry, self._entries.get(name))), "")


def _tensors_of_module(checkpoint: Mapping[str, Any]) -> dict[Any, Tensor]:
    return tensors_in({k: x for k, x in checkpoint.items() if k not in _TRAINER_STATE})


def _is_gathered(entry: Any, original: Any) -> bool:
    """Tell by this rank's rows whether an entry is the full tensor of a sharded one."""
    if not is_sharded(original) or is_sharded(entry) or entry.shape != original.shape:
        return False
    return _is_copy(entry[own_rows(original, len(original))], local_part(original))


def _is_copy(entry: Any, original: Any) -> bool:
    if not (is_plain(entry) and is_plain(original)) or entry.shape != original.shape:
        return False
    is_same_kind = entry.is_floating_point() == original.is_floating_point()
    if not is_same_kind or is_sharded(entry) != is_sharded(original):
        return False
    # Shards only: comparing DTensors is a collective.
    entry = local_part(entry)
    original = local_part(original)
    original = original.to(entry)
    if entry.itemsize == 1:  # `equal` may not support float8
        return torch.equal(original.view(torch.uint8), entry.view(torch.uint8))
    return torch.equal(original, entry)
