"""Trace which sample each element of a tensor belongs to, from the batch through the torch calls of a step.

The *owners* of a tensor are integers that broadcast to its shape. An operation that moves elements is repeated on them,
so a mask, a transpose or a sort needs no rule of its own. Layers end the trace: the model's outputs get their owners
when they meet the targets.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial, reduce
from typing import Any, Generic, TypeAlias, TypeVar

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._tensors.batches import Place, packed_lengths, tensors_in
from lightning_sgd._tensors.devices import upload

NOBODY, SEVERAL = -1, -2
Layouts: TypeAlias = Mapping[Place, tuple[torch.Size, Tensor]]
"""Shapes and owners of those tensors of a batch that do not have one row per sample."""

_MAX_DEPTH, _MAX_INPUTS = 32, 2
_Value = TypeVar("_Value")
_Rule: TypeAlias = "Callable[[], Tensor | None] | None"


def _names(words: str) -> frozenset[str]:
    return frozenset(words.split())


_COPIES = _names("""
    to type type_as float double half bfloat16 int long short byte bool cpu cuda contiguous clone detach data
    requires_grad zeros_like ones_like full_like empty_like rand_like randn_like randint_like dropout bernoulli
    fill zero expand expand_as broadcast_to isin
""")
_ELEMENTWISE = _names("""
    and or xor invert iand ior rsub rdiv rtruediv rpow ipow floordiv rfloordiv mod multiply divide subtract absolute
    negative true_divide floor_divide masked_fill where max min softplus log_sigmoid isfinite isclose copy
""")  # besides those that torch tags as pointwise
RESHAPES = _names("view view_as reshape reshape_as flatten unflatten ravel squeeze unsqueeze")
_VIEWS = _names("""
    T mT t transpose permute swapaxes swapdims movedim moveaxis narrow select diagonal unfold split chunk unbind
    tensor_split split_with_sizes
""")
_MOVES = _VIEWS | _names("""
    flip flipud fliplr roll rot90 repeat tile repeat_interleave index_select take pack_padded_sequence
""")
_REDUCTIONS = _names("""
    sum mean nansum nanmean prod max min amax amin argmax argmin median any all logsumexp var std count_nonzero norm
    linalg_norm linalg_vector_norm cosine_similarity
""")
_ALONG_A_DIM = _names("softmax log_softmax normalize cumsum cumprod sort argsort topk")
_DIM_SECOND = _names("norm linalg_norm linalg_vector_norm cosine_similarity normalize topk")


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
    """The owners of a tensor, computed on demand: most traced tensors only enter the model."""

    __slots__ = "_ids", "_pending", "depth", "device", "is_ragged", "shape", "span"

    def __init__(
        self,
        tensor: Tensor,
        compute: _Rule,
        parents: Sequence[Owners] = (),
        is_ragged: bool = False,
    ) -> None:
        self.shape, self.device, self._pending = tensor.shape, tensor.device, compute
        self._ids: Tensor | None = None
        self.is_ragged: bool = is_ragged or any(each.is_ragged for each in parents)
        """Whether the number of elements may differ between samples."""
        self.span: int = max((each.span for each in parents), default=1)
        """Number of values that were averaged into each element."""
        self.depth: int = 1 + max((each.depth for each in parents), default=0)
        if self.depth > _MAX_DEPTH:  # bounds the recursion
            self.ids()

    def ids(self) -> Tensor | None:
        """Return the owners, with as many dimensions as the tensor; ``None`` if they cannot be traced."""
        compute, self._pending, self.depth = self._pending, None, 0
        if compute is not None:
            try:
                ids = compute()
                if ids is not None:
                    ids = ids[(None,) * (len(self.shape) - ids.ndim)]
                    self._ids = _compact(ids.expand(self.shape))
            except (RuntimeError, IndexError, TypeError, ValueError):
                self._ids = None  # a form of the call that its rule does not cover
        return self._ids


class OwnerTracer:
    """Follow the tensors of a batch.

    Attributes:
        rows: 0 to b − 1, on the host.
        inputs: The first traced tensors that entered the model.
    """

    def __init__(self, batch: Any, num_samples: int, layouts: Layouts) -> None:
        self.rows = torch.arange(num_samples, device="cpu")
        self.table: TensorTable[Owners] = TensorTable()
        self.inputs: list[Owners] = []
        self.ragged = [ids for _, ids in layouts.values()]
        packed = cache(partial(_packed_ids, batch, num_samples))
        for place, tensor in tensors_in(batch).items():
            if tensor.layout != torch.strided or tensor.is_nested:
                continue
            rule: _Rule = None
            if place in layouts:
                shape, ids = layouts[place]
                rule = ids.detach if shape == tensor.shape else None
            elif tensor.shape[:1] == (num_samples,):
                rule = partial(self.rows.view, -1, *[1] * (tensor.ndim - 1))
            elif tensor.ndim == 2 and len(tensor) == 1:
                rule = packed
            if rule is not None:
                is_ragged = place in layouts and layouts[place][1].numel() != num_samples
                self.table.set(tensor, Owners(tensor, rule, (), is_ragged))

    def ids(self, tensor: Any) -> Tensor | None:
        """Return the owners of a tensor, if it is traced."""
        owners = self.table.get(tensor)
        return None if owners is None else owners.ids()

    def is_ragged(self, operands: Sequence[Any]) -> bool:
        """Return whether a mask or the collate function gave the samples different numbers of elements."""
        return any(each.is_ragged for each in self.table.among(operands))

    def assign(self, tensor: Tensor, ids: Tensor | None, operands: Sequence[Any] = ()) -> None:
        """Set the owners of a tensor that was computed from ``operands``."""
        parents = self.table.among(operands)
        self.table.set(tensor, None if ids is None else Owners(tensor, ids.detach, parents))

    def are_rows(self, ids: Tensor) -> bool:
        """Return whether row i belongs to sample i, as far as that is known without waiting for a device."""
        is_column = ids.shape[:1] == (ids.numel(),) == self.rows.shape
        return is_column and ids.is_cpu and torch.equal(ids.flatten(), self.rows)

    def inputs_have_rows(self) -> bool:
        """Return whether no input of the model is known to have its samples reordered or in another dimension."""
        found = (ids.cpu() for each in self.inputs if (ids := each.ids()) is not None)
        return all(self.are_rows(ids) for ids in found if ids.numel() == len(self.rows))

    def note(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        parents: Sequence[Owners],
        result: Any,
    ) -> None:
        """Pass the owners of a call's traced operands, its ``parents``, on to its result."""
        if name == "setitem" and (value := self.table.get(args[2])) is not None:
            assigned = partial(_assigned, self.table.get(args[0]), args[0].shape, args[1], value)
            self.table.set(args[0], Owners(args[0], assigned, parents))
        results = result if isinstance(result, (tuple, list)) else (result,)
        if not args or not results or not isinstance(results[0], Tensor):
            return
        first = self.table.get(args[0])
        if name in _MOVES and first is not None:
            moved = cache(partial(_moved, first, name, function, args[1:], kwargs))
            rules: list[_Rule] = [partial(_part, moved, k) for k in range(len(results))]
            rules = rules[:1] if name == "pack_padded_sequence" else rules  # not the batch sizes
        else:
            rules = [self._rule(name, first, args, kwargs, parents, results[0])] * len(results)
        if name == "sort" and first is not None and not results[0].requires_grad:
            rules[0] = partial(_gathered, first, None, dims_of(name, args, kwargs)[0], results[1])
        if rules[0] is None and len(self.inputs) < _MAX_INPUTS and first is not None:
            self.inputs.append(first)
        is_ragged = name in ("getitem", "masked_select") and _selects(args[0], args[1])
        for each, rule in zip(results, rules, strict=False):
            if isinstance(each, Tensor) and not each.is_nested:
                owners = None if rule is None else Owners(each, rule, parents, is_ragged)
                self.table.set(each, owners)
                if owners is not None and name == "mean" and each.requires_grad:
                    owners.span *= args[0].numel() // max(1, each.numel())

    def of_loss(self, operands: Sequence[Any], shape: torch.Size, dim: int | None) -> Tensor | None:
        """Return the owners of an unreduced loss, whose function reduces ``dim`` of its operands, if it has one."""
        traced = self.table.among(operands)
        if dim is None:
            return _merged(traced)
        if alike := [each for each in traced if each.shape == shape]:
            return _merged(alike)
        ids = _merged([each for each in traced if len(each.shape) == len(shape) + 1])
        return None if ids is None else _reduced(ids, [dim]).squeeze(dim)

    def _rule(
        self,
        name: str,
        first: Owners | None,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        parents: Sequence[Owners],
        result: Tensor,
    ) -> _Rule:
        """Return what computes the owners of a result. It refers to indices, but to no activation."""
        get = self.table.get
        if name == "getitem" or name == "masked_select":
            index = _as_tuple(args[1])
            return partial(_indexed, first, index, [get(each) for each in index], result.shape)
        if name in ("gather", "take_along_dim"):
            others = *args[1:], *kwargs.values()
            places = next(each for each in others if isinstance(each, Tensor))
            along = next(each for each in others if isinstance(each, int))
            return partial(_gathered, first, get(places), along, places)
        if name in ("cat", "concat", "concatenate", "stack"):
            dim = args[1] if len(args) > 1 else kwargs.get("dim", kwargs.get("axis", 0))
            parts = [(get(each), each.shape) for each in args[0]]
            return partial(_joined, parts, dim % result.ndim, name == "stack")
        is_binary = name in ("max", "min") and len(args) > 1 and isinstance(args[1], Tensor)
        if (name in _REDUCTIONS and not is_binary) or name in _ALONG_A_DIM:
            dims = dims_of(name, args, kwargs)
            return partial(_along, parents, dims, result.ndim, name in _ALONG_A_DIM)
        if name in _COPIES:
            return None if first is None else first.ids
        if is_elementwise(name) or name == "scatter":
            return partial(_merged, parents)
        return None if first is None else _resizing(name, first, args, kwargs, result.shape)


def _resizing(
    name: str, first: Owners, args: Sequence[Any], kwargs: Mapping[str, Any], shape: torch.Size
) -> _Rule:
    if name in RESHAPES:
        return partial(_reshaped, first, shape)
    if name == "one_hot":
        return lambda: _known(first)[..., None]
    if name == "pad":
        return partial(_padded, first, args[1] if len(args) > 1 else kwargs["pad"])
    if name == "interpolate":
        return lambda: _reduced(_known(first), range(2, len(shape)))
    return None


@cache
def is_elementwise(name: str) -> bool:
    """Return whether the function of a name computes each element from those in the same place."""
    packet = getattr(torch.ops.aten, name, None)
    overloads = [getattr(packet, each) for each in getattr(packet, "overloads", tuple)()]
    return name in _ELEMENTWISE or any(torch.Tag.pointwise in each.tags for each in overloads)


def dims_of(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[int]:
    """Return the dimensions along which a reduction, a softmax or the like operates."""
    position, ndim = 2 if name in _DIM_SECOND else 1, max(1, args[0].ndim)
    dim = args[position] if len(args) > position else kwargs.get("dim", kwargs.get("axis"))
    if dim is None or isinstance(dim, bool):
        is_second = name in ("normalize", "cosine_similarity")
        dim = 1 if is_second else -1 if name in _ALONG_A_DIM else range(args[0].ndim)
    return [each % ndim for each in ([dim] if isinstance(dim, int) else dim)]


def sole_owner(ids: Tensor | None) -> int | None:
    """Return the owner of all elements, which may be ``SEVERAL``, if the host knows that they have only one."""
    return int(ids) if ids is not None and ids.numel() == 1 and ids.is_cpu else None


def by_position(traced: Tensor, shape: torch.Size, num_samples: int) -> Tensor:
    """Return the owners that elements would have if the first dimension held the samples in equal blocks."""
    size = shape[0] if shape else 1
    blocks = torch.arange(size, device=traced.device) * num_samples // max(1, size)
    return blocks.view(shape[:1] + (1,) * (len(shape) - 1))


def constant(owner: int) -> Tensor:
    """Return the owners of a tensor whose elements have the same one."""
    return torch.tensor(owner, device="cpu")


def _packed_ids(batch: Any, num_samples: int) -> Tensor | None:
    lengths = packed_lengths(batch)
    is_packed = lengths is not None and len(lengths) == num_samples
    return torch.repeat_interleave(lengths.cpu()) if lengths is not None and is_packed else None


def _ids(owners: Owners | None) -> Tensor | None:
    return None if owners is None else owners.ids()


def _known(owners: Owners) -> Tensor:
    if (ids := owners.ids()) is None:
        raise ValueError
    return ids


def _compact(ids: Tensor) -> Tensor:
    """Undo ``expand``."""
    if 0 not in ids.stride():
        return ids
    return ids[tuple(slice(None if stride else 1) for stride in ids.stride())]


def _part(moved: Callable[[], Any], position: int) -> Tensor:
    found = moved()
    part: Tensor = found if isinstance(found, Tensor) else found[position]
    return part


def _alike(one: Tensor, other: Tensor) -> bool:
    return one is other or (one.is_cpu and other.is_cpu and torch.equal(one, other))


def _merge(one: Tensor, other: Tensor) -> Tensor:
    if _alike(one, other) or sole_owner(one) == SEVERAL:
        return one
    if sole_owner(other) == SEVERAL:
        return other
    one, other = _on_one_device([one, other])
    return torch.where(
        (one == other) | (other == NOBODY), one, torch.where(one == NOBODY, other, SEVERAL)
    )


def _on_one_device(tensors: Sequence[Tensor]) -> list[Tensor]:
    device = next((each.device for each in tensors if not each.is_cpu), tensors[0].device)
    return [upload(each, device) for each in tensors]


def _merged(operands: Sequence[Owners | None]) -> Tensor | None:
    found = [ids for each in operands if each is not None and (ids := each.ids()) is not None]
    return reduce(_merge, found) if found else None


def _reduced(ids: Tensor, dims: Sequence[int]) -> Tensor:
    varying = [dim for dim in dims if ids.ndim and ids.shape[dim] != 1]
    if not varying:
        return ids
    highest = ids.amax(varying, keepdim=True)
    lowest = ids.where(ids != NOBODY, highest).amin(varying, keepdim=True)
    return highest.where(lowest == highest, SEVERAL)


def _along(
    operands: Sequence[Owners], dims: list[int], ndim: int, keeps_dims: bool
) -> Tensor | None:
    ids = _merged(operands)
    if ids is None:
        return None
    ids = _reduced(ids, dims)
    return ids if keeps_dims or ids.ndim == ndim else ids.squeeze(dims)


def _moved(
    source: Owners,
    name: str,
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> Any:
    ids = _known(source)
    if sole_owner(ids) is not None and name not in _VIEWS:
        return ids.reshape(())
    ids = ids if name in _VIEWS else upload(ids, source.device)
    return function(ids.expand(source.shape), *args, **kwargs)


def _reshaped(source: Owners, shape: torch.Size) -> Tensor:
    ids, before, after = _known(source), list(source.shape), list(shape)
    if ids.numel() == 1:
        return ids.reshape(())
    if ids.shape[0] == ids.numel() and before[:1] == after[:1]:
        return ids.reshape(-1, *[1] * (len(after) - 1))
    # Trailing dimensions that stay as they are, such as a vocabulary, are not materialized.
    for dim in range(-1, -min(len(before), len(after)) - 1, -1):
        if ids.shape[dim] != 1 or before[dim] != after[dim]:
            break
        before[dim] = after[dim] = 1
    return upload(ids, source.device).expand(before).reshape(after)


def _padded(source: Owners, widths: Sequence[int]) -> Tensor:
    """Give padding to the sample beside it."""
    ids = _known(source)
    for k in range(len(widths) // 2):
        if (size := ids.shape[-1 - k]) > 1:
            places = torch.arange(-widths[2 * k], size + widths[2 * k + 1], device=ids.device)
            ids = ids.index_select(-1 - k, places.clamp(0, size - 1))
    return ids


def _as_tuple(index: Any) -> tuple[Any, ...]:
    return index if isinstance(index, tuple) else (index,)


def _selects(source: Tensor, index: Any) -> bool:
    """Return whether an index is a mask, or draws another number of rows than there are."""
    first, *_ = parts = _as_tuple(index) or (None,)
    draws = (
        isinstance(first, (Tensor, np.ndarray)) and first.ndim == 1 and len(first) != len(source)
    )
    return draws or any(map(_is_mask, parts))


def _is_mask(index: Any) -> bool:
    return isinstance(index, Tensor) and index.dtype == torch.bool


def _indexed(
    source: Owners | None, index: tuple[Any, ...], of_index: list[Owners | None], shape: torch.Size
) -> Tensor | None:
    tensors = [each for each in index if isinstance(each, Tensor)]
    is_of_batch = any(sole_owner(_ids(each)) == SEVERAL for each in of_index)
    if is_of_batch and (source is None or shape.numel() < source.shape.numel()):
        # Such as the top k of the batch. Without a source, it may as well be a permutation.
        return None if source is None else constant(SEVERAL)
    ids = _ids(source)
    if source is None or ids is None:
        # What a sample's own mask or labels select from the model's outputs is that sample's.
        ids = _merged(of_index)
        if ids is None or not all(isinstance(each, Tensor) for each in index[: len(tensors)]):
            return None
        if any(map(_is_mask, tensors)):
            (mask,) = tensors
            ids = upload(ids, mask.device).expand(mask.shape)[mask]
        ids = ids[(..., *[None] * (len(shape) - ids.ndim))]
    else:
        num = sum(each.ndim if _is_mask(each) else each is not None for each in index)
        num = ids.ndim if any(each is Ellipsis for each in index) else num
        ids = _on_one_device([ids, *tensors])[0].expand(source.shape[:num] + ids.shape[num:])
        ids = _compact(ids[index])
    # A loop over samples takes one at a time. A mask has waited for the device already.
    if ids.numel() and (ids.is_cpu or any(map(_is_mask, tensors))):
        lowest, highest = torch.stack(ids.aminmax()).tolist()
        return constant(lowest) if lowest == highest else ids
    return ids


def _gathered(
    source: Owners | None, of_index: Owners | None, dim: int, index: Tensor
) -> Tensor | None:
    ids = _ids(source)
    if source is None or ids is None:
        return _ids(of_index)
    if ids.shape[dim] == 1:
        return ids
    return upload(ids, index.device).expand(source.shape).gather(dim, index)


def _joined(parts: list[tuple[Owners | None, torch.Size]], dim: int, stacks: bool) -> Tensor | None:
    found = [_ids(each) for each, _ in parts]
    found = [ids.unsqueeze(dim) if ids is not None and stacks else ids for ids in found]
    known = [ids for ids in found if ids is not None]
    if not known:
        return None
    is_beside = known[0].shape[dim] == 1 and (known[0].numel() > 1 or len(known) == len(found))
    if is_beside and all(_alike(known[0], ids) for ids in known):
        return known[0]  # features of the same samples, side by side
    nobody = constant(NOBODY)
    sizes = [max(each) for each in zip(*(ids.shape for ids in known), strict=True)]
    pieces = _on_one_device([nobody if ids is None else ids for ids in found])
    for k, (_, shape) in enumerate(parts):
        sizes[dim] = 1 if stacks else shape[dim]
        pieces[k] = pieces[k].expand(sizes)
    return torch.cat(pieces, dim)


def _assigned(target: Owners | None, shape: torch.Size, index: Any, value: Owners) -> Tensor | None:
    before, ids = _ids(target), _known(value)
    before = constant(NOBODY) if before is None else before
    after = upload(before, value.device).expand(shape).clone()
    after[index] = upload(ids, value.device).expand(value.shape)
    return after
