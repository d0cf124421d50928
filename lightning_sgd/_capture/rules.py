"""The table of rules: how each torch function passes the owners of its operands on to its results.

A rule takes a :class:`Call`. It returns a function that computes the owners later, and that refers to indices but to no
activation; or ``None``, which ends the trace. An operation that moves elements is repeated on their owners, which stay
broadcast wherever they can: those of a batch of images are one integer per image.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._capture import indexing
from lightning_sgd._capture.owners import (
    NOBODY,
    Merge,
    Owners,
    TensorTable,
    are_alike,
    constant,
    ids_of,
    merge_ids,
    merged,
    on_one_device,
    reduced,
)
from lightning_sgd._tensors.devices import upload


class Call(NamedTuple):
    """A torch call that has returned.

    Attributes:
        name: From :func:`name_of`.
        results: For ``setitem``, the target.
        parents: The owners of the traced operands.
        owners_of: Looks up those of any argument.
        on_host: Whether the owners will be read on the host, so that a reshape must not upload them.
    """

    name: str
    function: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    results: Sequence[Any]
    parents: Sequence[Owners] = ()
    owners_of: Callable[[Any], Owners | None] = TensorTable[Owners]().get
    merge: Merge = merge_ids
    on_host: bool = False

    @property
    def result(self) -> Tensor:
        """The first result."""
        first: Tensor = self.results[0]
        return first

    def argument(self, position: int, name: str, default: Any = None) -> Any:
        """Return an argument, however it was passed."""
        return self.args[position] if len(self.args) > position else self.kwargs.get(name, default)


Deferred: TypeAlias = "Callable[[], Any] | None"
"""Computes the owners that all results share, or a sequence with those of each; ``None`` if they are unknown."""
Rule: TypeAlias = Callable[[Call], Deferred]


def _names(words: str) -> frozenset[str]:
    return frozenset(words.split())


RESHAPES = _names("view view_as reshape reshape_as flatten unflatten ravel squeeze unsqueeze")
JOINS = _names("cat concat concatenate stack vstack hstack pad_sequence")
_ALONG_A_DIM = _names("softmax log_softmax normalize cumsum cumprod sort argsort topk")
_REDUCTIONS = _names("""
    sum mean nansum nanmean prod max min amax amin argmax argmin median any all logsumexp var std count_nonzero norm
    linalg_norm linalg_vector_norm cosine_similarity
""")
STATISTICS = _REDUCTIONS | _ALONG_A_DIM
_COPIES = _names("""
    to type type_as float double half bfloat16 int long short byte bool cpu cuda pin_memory share_memory contiguous
    clone detach data requires_grad zeros_like ones_like full_like empty_like rand_like randn_like randint_like dropout
    bernoulli fill zero expand expand_as broadcast_to isin
""")
_ELEMENTWISE = _names("""
    and or xor invert iand ior rsub rdiv rpow floordiv rfloordiv multiply divide subtract absolute negative true_divide
    floor_divide masked_fill where softplus log_sigmoid isfinite isclose
""")  # besides those that torch tags as pointwise
_VIEWS = _names("""
    T mT t transpose permute swapaxes swapdims movedim moveaxis narrow select diagonal unfold split chunk unbind
    tensor_split split_with_sizes
""")
_MOVES = _names("flip flipud fliplr roll rot90 repeat_interleave index_select take")
_DIM_SECOND = _names("""
    norm linalg_norm linalg_vector_norm cosine_similarity normalize topk roll rot90 repeat_interleave
""")
_DEFAULT_DIMS: dict[str, int | tuple[int, ...]] = dict.fromkeys(_ALONG_A_DIM, -1)
_DEFAULT_DIMS |= {"normalize": 1, "cosine_similarity": 1, "flipud": 0, "fliplr": 1, "rot90": (0, 1)}


@cache
def name_of(function: Any) -> str:
    """Return the name of a function or property, without the underscores of operators and in-place forms."""
    name = getattr(function, "__name__", "")
    return (getattr(function.__self__, "__name__", "") if name == "__get__" else name).strip("_")


def operands_of(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Sequence[Any]:
    """Return the arguments, and the entries of a list of tensors or of an index."""
    operands = (*args, *kwargs.values()) if kwargs else args
    for each in operands[:2]:
        if type(each) is list or type(each) is tuple:
            operands = (*operands, *each)
    return operands


@cache
def is_elementwise(name: str) -> bool:
    """Return whether the function of a name computes each element from those in the same place."""
    packet = getattr(torch.ops.aten, name, None)
    overloads = [getattr(packet, each) for each in getattr(packet, "overloads", tuple)()]
    return name in _ELEMENTWISE or any(torch.Tag.pointwise in each.tags for each in overloads)


def dims_of(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[int]:
    """Return the dimensions along which a reduction, a softmax, a flip or the like operates."""
    given = args[2 if name in _DIM_SECOND else 1 :]
    dim = given[0] if given else kwargs.get("dim", kwargs.get("dims", kwargs.get("axis")))
    if name == "flip" and len(given) > 1:
        dim = given
    elif dim is None or isinstance(dim, bool) or name == "take":
        dim = _DEFAULT_DIMS.get(name, range(args[0].ndim))
    return [each % max(1, args[0].ndim) for each in ([dim] if isinstance(dim, int) else dim)]


def join_dim(call: Call) -> int:
    """Return the dimension of a result along which its parts were joined."""
    if call.name == "pad_sequence":
        return int(not call.argument(1, "batch_first"))
    if call.name == "hstack":
        return int(call.result.ndim > 1)
    return int(call.argument(1, "dim", call.kwargs.get("axis", 0)) % call.result.ndim)


def _of_first(call: Call, compute: Callable[..., Any], *args: Any) -> Deferred:
    """Defer ``compute(ids, shape, *args)`` on the first operand."""
    if (first := call.owners_of(call.args[0])) is None:
        return None
    return lambda: None if (ids := first.ids()) is None else compute(ids, first.shape, *args)


def _copy(call: Call) -> Deferred:
    return _of_first(call, lambda ids, _: ids)


def _overwrite(call: Call) -> Deferred:
    source = call.owners_of(call.args[1])
    return _copy(call) if source is None else source.ids


def _elementwise(call: Call) -> Deferred:
    return partial(merged, call.parents, call.merge)


def _reduction(call: Call) -> Deferred:
    if call.name in ("max", "min") and isinstance(call.argument(1, "other"), Tensor):
        return _elementwise(call)
    parents = call.parents
    merge = call.merge
    ndim = call.result.ndim
    dims = dims_of(call.name, call.args, call.kwargs)

    def compute() -> Tensor | None:
        if (ids := merged(parents, merge)) is None:
            return None
        ids = reduced(ids, dims, merge)
        return ids if ids.ndim == ndim else ids.squeeze(dims)

    return compute


def _sort(call: Call) -> Deferred:
    of_indices = _reduction(call)
    first = call.owners_of(call.args[0])
    if of_indices is None or call.result.requires_grad:
        return of_indices
    dim = dims_of(call.name, call.args, call.kwargs)[0]
    indices = call.results[1]
    return lambda: (indexing.gathered(first, None, dim, indices), of_indices())


def _scatter(call: Call) -> Deferred:
    parents = call.parents
    merge = call.merge
    dim = call.argument(1, "dim") % call.result.ndim

    def compute() -> Tensor | None:
        ids = merged(parents, merge)
        return None if ids is None or ids.shape[dim] != 1 else ids

    return compute


def _view(call: Call) -> Deferred:
    function = call.function
    args = call.args[1:]
    kwargs = call.kwargs
    return _of_first(call, lambda ids, shape: function(ids.expand(shape), *args, **kwargs))


def _move(call: Call) -> Deferred:
    dims = dims_of(call.name, call.args, call.kwargs)
    return _of_first(call, _moved, dims, call.function, call.args[1:], call.kwargs)


def _moved(
    ids: Tensor, shape: torch.Size, dims: Sequence[int], function: Any, args: Any, kwargs: Any
) -> Any:
    if all(ids.shape[dim] == 1 for dim in dims):
        return ids.reshape(()) if ids.numel() == 1 else ids
    ids = on_one_device([ids, *(x for x in (*args, *kwargs.values()) if isinstance(x, Tensor))])[0]
    sizes = [size if dim in dims else -1 for dim, size in enumerate(shape)]
    return function(ids.expand(sizes), *args, **kwargs)


def _pack(call: Call) -> Deferred:
    function = call.function
    args = call.args[1:]

    def compute(ids: Tensor, shape: torch.Size) -> tuple[Tensor, None]:
        data = _moved(ids, shape, (0, 1), lambda *x: function(*x)[0], args, {})
        return data, None  # the batch sizes have no owners

    return _of_first(call, compute)


def _repeat(call: Call) -> Deferred:
    function = call.function
    args = call.args[1:]
    kwargs = call.kwargs
    shape = call.result.shape

    def compute(ids: Tensor, _: torch.Size) -> Any:
        ids = function(ids.reshape(()) if ids.numel() == 1 else ids, *args, **kwargs)
        return ids[
            tuple(slice(None if a == b else 1) for a, b in zip(ids.shape, shape, strict=True))
        ]

    return _of_first(call, compute)


def _reshape(call: Call) -> Deferred:
    device = torch.device("cpu") if call.on_host else call.result.device
    return _of_first(call, _reshaped, call.result.shape, device)


def _reshaped(ids: Tensor, source: torch.Size, shape: torch.Size, device: torch.device) -> Tensor:
    before, after = list(source), list(shape)
    if ids.numel() == 1:
        return ids.reshape(())
    if ids.shape[0] == ids.numel() and before[:1] == after[:1]:
        return ids.reshape(-1, *[1] * (len(after) - 1))
    # Trailing dimensions that stay as they are, such as a vocabulary, are not materialized.
    for dim in range(-1, -min(len(before), len(after)) - 1, -1):
        if ids.shape[dim] != 1 or before[dim] != after[dim]:
            break
        before[dim] = 1
        after[dim] = 1
    return upload(ids, device).expand(before).reshape(after)


def _pad(call: Call) -> Deferred:
    return _of_first(call, _padded, call.argument(1, "pad"))


def _padded(ids: Tensor, _: torch.Size, widths: Sequence[int]) -> Tensor:
    """Give padding to the sample beside it."""
    for k in range(len(widths) // 2):
        if (size := ids.shape[-1 - k]) > 1:
            places = torch.arange(-widths[2 * k], size + widths[2 * k + 1], device=ids.device)
            ids = ids.index_select(-1 - k, places.clamp(0, size - 1))
    return ids


def _one_hot(call: Call) -> Deferred:
    return _of_first(call, lambda ids, _: ids[..., None])


def _interpolate(call: Call) -> Deferred:
    merge = call.merge
    return _of_first(call, lambda ids, shape: reduced(ids, range(2, len(shape)), merge))


def _index(call: Call) -> Deferred:
    source = call.owners_of(call.args[0])
    index = indexing.as_tuple(call.args[1])
    of_index = [call.owners_of(each) for each in index]
    return partial(indexing.indexed, source, index, of_index, call.result.shape, call.merge)


def _gather(call: Call) -> Deferred:
    others = *call.args[1:], *call.kwargs.values()
    index = next(each for each in others if isinstance(each, Tensor))
    dim = next(each for each in others if isinstance(each, int))
    return partial(
        indexing.gathered, call.owners_of(call.args[0]), call.owners_of(index), dim, index
    )


def _assign(call: Call) -> Deferred:
    target, index, value = call.args
    if (new := call.owners_of(value)) is None:
        return _copy(call)
    old = call.owners_of(target)
    index = indexing.as_tuple(index)
    return partial(indexing.assigned, old, target.shape, index, new, call.merge)


def _join(call: Call) -> Deferred:
    dim = join_dim(call)
    ndim = call.result.ndim
    parts = call.args[0]
    # `cat` skips an empty vector, whatever the shape of the others.
    other = [int(each.numel() > 0 or "cat" not in call.name) for each in parts]
    sizes = [x.shape[dim] if x.ndim == ndim else k for x, k in zip(parts, other, strict=True)]
    return partial(_joined, [call.owners_of(each) for each in parts], sizes, dim, ndim)


def _joined(parts: list[Owners | None], lengths: list[int], dim: int, ndim: int) -> Tensor | None:
    owners = [NOBODY if each is None else each.owner for each in parts]
    if None not in owners:  # as in collation, where a call per part would take longer than the join
        ids = torch.tensor(owners, device="cpu")
        if set(lengths) != {1}:
            ids = ids.repeat_interleave(torch.tensor(lengths, device="cpu"))
        return ids.view(-1, *[1] * (ndim - dim - 1))
    found = []
    for part, length in zip(parts, lengths, strict=True):
        part_ids = ids_of(part) if length else None
        if part_ids is not None and part_ids.ndim < ndim:
            part_ids = part_ids.unsqueeze(dim)  # `stack` adds a dimension
        found.append(part_ids)
    known = [ids for ids in found if ids is not None]
    if not known:
        return None
    num_nonempty = sum(length > 0 for length in lengths)
    is_whole = len(known) == num_nonempty
    is_beside = known[0].shape[dim] == 1 and (known[0].numel() > 1 or is_whole)
    if is_beside and all(are_alike(known[0], ids) for ids in known):
        return known[0]  # features of the same samples, side by side
    sizes = [max(each) for each in zip(*(ids.shape for ids in known), strict=True)]
    pieces = on_one_device([constant(NOBODY) if ids is None else ids for ids in found])
    for k, length in enumerate(lengths):
        pieces[k] = pieces[k].expand(*sizes[:dim], length, *sizes[dim + 1 :])
    return torch.cat(pieces, dim)


RULES: dict[str, Rule] = {
    **dict.fromkeys(_ELEMENTWISE, _elementwise),
    **dict.fromkeys(_COPIES, _copy),
    **dict.fromkeys(STATISTICS, _reduction),
    **dict.fromkeys(_VIEWS, _view),
    **dict.fromkeys(_MOVES, _move),
    **dict.fromkeys(RESHAPES, _reshape),
    **dict.fromkeys(JOINS, _join),
    "copy": _overwrite,
    "gather": _gather,
    "getitem": _index,
    "interpolate": _interpolate,
    "masked_select": _index,
    "one_hot": _one_hot,
    "pack_padded_sequence": _pack,
    "pad": _pad,
    "repeat": _repeat,
    "scatter": _scatter,
    "setitem": _assign,
    "sort": _sort,
    "take_along_dim": _gather,
    "tile": _repeat,
}


def rule_of(name: str) -> Rule | None:
    """Return the rule of a function, which may be one that torch tags as pointwise. Layers have none."""
    return RULES.get(name) or (_elementwise if is_elementwise(name) else None)
