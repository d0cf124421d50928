"""Tell tensors apart by their memory."""

from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import local_part
from lightning_sgd.strategies._comm.fingerprints import wrapped


def with_copies(state: dict[str, Any], tensors: Collection[Tensor]) -> dict[str, Any]:
    """Clone the entries of a state dictionary that share memory with ``tensors``; tied entries stay tied."""
    copy = copier(tensors)
    return {name: copy(entry) for name, entry in state.items()} if tensors else state


def copier(tensors: Collection[Tensor]) -> Callable[[Any], Any]:
    """Return a function that clones what shares memory with ``tensors``, and returns all else as it is."""
    storages = set(map(_storage_of, tensors))
    copies: dict[tuple[object, ...], Tensor] = {}

    def copy(entry: Any) -> Any:
        if not storages or not is_plain(entry) or _storage_of(entry) not in storages:
            return entry
        if view_of(entry) not in copies:
            copies[view_of(entry)] = entry.detach().clone()
        return copies[view_of(entry)]

    return copy


def is_plain(entry: Any) -> bool:
    is_dense = isinstance(entry, Tensor) and entry.layout == torch.strided
    return is_dense and not (torch.nn.parameter.is_lazy(entry) or entry.is_nested)


def view_of(tensor: Tensor) -> tuple[object, ...]:
    """Identify a tensor by its memory: ``state_dict`` returns a new object for every name."""
    memory = tensor.device, _storage_of(tensor), local_part(tensor).storage_offset()
    return *memory, tensor.dtype, tensor.shape, tensor.stride()


def _storage_of(tensor: Tensor) -> int:
    if inner := wrapped(tensor):
        return _storage_of(inner[0])
    storage = tensor.untyped_storage()
    return storage.data_ptr() or id(storage)  # an empty shard has no address
