"""Which sample each element of a tensor belongs to.

The *owners* of a tensor are integers that broadcast to its shape: the number of a sample, ``NOBODY`` or ``SEVERAL``.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from typing import Any, Generic, TypeAlias, TypeVar

import torch
from torch import Tensor

from lightning_sgd._tensors.batches import Place
from lightning_sgd._tensors.devices import upload

NOBODY = -1
SEVERAL = -2
Layouts: TypeAlias = Mapping[Place, tuple[torch.Size, Tensor]]
"""Shapes and owners of those tensors of a batch that do not have one row per sample."""
Merge: TypeAlias = Callable[[Tensor, Tensor], Tensor]

_MAX_DEPTH = 32
_Value = TypeVar("_Value")


class TensorTable(Generic[_Value]):
    """Values by the identity of a tensor, kept only as long as the tensor. Faster than a ``WeakIdKeyDictionary``."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[weakref.ref[Tensor], _Value]] = {}

    def get(self, tensor: Any) -> _Value | None:
        """Return the value of a tensor; ``None`` for any other object."""
        entry = self._entries.get(id(tensor))
        return None if entry is None else entry[1]

    def set(self, tensor: Tensor, value: _Value | None) -> None:
        """Store a value, or remove it."""
        if value is None:
            self._entries.pop(id(tensor), None)
        else:
            forget = partial(_forget, weakref.ref(self), id(tensor))
            self._entries[id(tensor)] = weakref.ref(tensor, forget), value

    def among(self, operands: Sequence[Any]) -> list[_Value]:
        """Return the values of those operands that have one."""
        if self._entries.keys().isdisjoint(map(id, operands)):
            return []
        return [value for each in operands if (value := self.get(each)) is not None]


def _forget(table: weakref.ref[TensorTable[Any]], key: int, _: object) -> None:
    if (alive := table()) is not None:
        alive._entries.pop(key, None)


class Owners:
    """The owners of a tensor, computed on demand: most traced tensors only enter the model.

    Attributes:
        owner: Of all elements, if that was given in place of a function.
        is_ragged: Whether the number of elements may differ between samples.
        is_selected: Whether an index has picked the elements, so that their positions say nothing.
        span: Number of values that were averaged into each element.
    """

    __slots__ = "_ids", "_pending", "depth", "is_ragged", "is_selected", "owner", "shape", "span"

    def __init__(
        self,
        tensor: Tensor,
        compute: Callable[[], Tensor | None] | int,
        parents: Sequence[Owners] = (),
        is_ragged: bool = False,
    ) -> None:
        self.owner = compute if isinstance(compute, int) else None
        self._pending: Callable[[], Tensor | None] | None = (
            partial(constant, compute) if isinstance(compute, int) else compute
        )
        self._ids: Tensor | None = None
        self.shape = tensor.shape
        self.is_ragged = is_ragged
        self.span = 1
        self.depth = 1
        self.is_selected = False
        for each in parents:
            self.is_selected |= each.is_selected
            self.is_ragged |= each.is_ragged
            self.span = max(self.span, each.span)
            self.depth = max(self.depth, each.depth + 1)
        if self.depth > _MAX_DEPTH:  # bounds the recursion
            self.ids()

    def ids(self) -> Tensor | None:
        """Return the owners, with as many dimensions as the tensor; ``None`` if they cannot be traced."""
        compute, self._pending = self._pending, None
        self.depth = 0
        if compute is not None:
            try:
                ids = compute()
                if ids is not None:
                    ids = ids[(None,) * (len(self.shape) - ids.ndim)]
                    self._ids = compact(ids.expand(self.shape))
            except (RuntimeError, IndexError, TypeError, ValueError):
                self._ids = None  # a form of the call that its rule does not cover
        return self._ids


def sole_owner(ids: Tensor | None) -> int | None:
    """Return the owner of all elements, which may be ``SEVERAL``, if the host knows that they have only one."""
    return int(ids) if ids is not None and ids.numel() == 1 and ids.is_cpu else None


def by_position(traced: Tensor, shape: torch.Size, num_samples: int) -> Tensor:
    """Return the owners that elements would have if the first dimension held the samples in equal blocks."""
    size = shape[0] if shape else 1
    blocks = torch.arange(size, device=traced.device) * num_samples // max(1, size)
    return blocks.view(shape[:1] + (1,) * (len(shape) - 1))


def has_strays(traced: Tensor, shape: torch.Size, num_samples: int, is_selected: bool) -> bool:
    """Return whether there are elements without an owner that :func:`by_position` must not assign.

    It may assign them if no index has selected the elements, and if it agrees with all known owners.
    This reads the owners, and so waits for their device.
    """
    is_unowned = traced == NOBODY
    if not is_unowned.any():
        return False
    # An index that reads only elements without an owner leaves a single one.
    if is_selected or traced.numel() == 1 or shape[0] % num_samples:
        return num_samples > 1
    return not bool((is_unowned | (traced == by_position(traced, shape, num_samples))).all())


def constant(owner: int) -> Tensor:
    """Return the owners of a tensor whose elements have the same one."""
    return torch.tensor(owner, device="cpu")


def ids_of(owners: Owners | None) -> Tensor | None:
    """Return the owners of an operand, if it is traced."""
    return None if owners is None else owners.ids()


def are_alike(one: Tensor, other: Tensor) -> bool:
    """Return whether owners are equal, as far as that is known without waiting for a device."""
    return one is other or (one.is_cpu and other.is_cpu and torch.equal(one, other))


def on_one_device(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Upload the tensors if one of them is not on the host."""
    device = next((each.device for each in tensors if not each.is_cpu), tensors[0].device)
    return [upload(each, device) for each in tensors]


def merge_ids(one: Tensor, other: Tensor) -> Tensor:
    """Return the owners of what is computed from two tensors, element by element."""
    if are_alike(one, other) or sole_owner(one) == SEVERAL:
        return one
    if sole_owner(other) == SEVERAL:
        return other
    one, other = on_one_device([one, other])
    return torch.where(
        (one == other) | (other == NOBODY), one, torch.where(one == NOBODY, other, SEVERAL)
    )


def merged(operands: Sequence[Owners | None], merge: Merge = merge_ids) -> Tensor | None:
    """Merge the owners of those operands that are traced."""
    found = [ids for ids in map(ids_of, operands) if ids is not None]
    return reduce(merge, found) if found else None


def reduced(ids: Tensor, dims: Sequence[int], merge: Merge = merge_ids) -> Tensor:
    """Merge owners along dimensions, which are kept."""
    varying = [dim for dim in dims if ids.ndim and ids.shape[dim] != 1]
    if not varying:
        return ids
    highest = ids.amax(varying, keepdim=True)
    return merge(highest, ids.where(ids != NOBODY, highest).amin(varying, keepdim=True))


def compact(ids: Tensor) -> Tensor:
    """Undo ``expand``."""
    if 0 not in ids.stride():
        return ids
    return ids[tuple(slice(None if stride else 1) for stride in ids.stride())]
