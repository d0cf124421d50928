"""Pack many tensors into a few flat buffers, so that an exchange takes a few messages instead of hundreds."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import accumulate, groupby
from operator import is_

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks, foreach_copy_
from lightning_sgd._tensors.shards import is_sharded, local_part
from lightning_sgd.functional.precision import accumulation_dtype

HEADER = 2
"""Elements at the front of each buffer for the tag of a message."""

BLOCK = 256
"""Numbers that share a scale when they are quantized."""


class FlatBuffers:
    """One contiguous buffer per device and type, in which each tensor has a place.

    Tensors of 16 bits have their places in a buffer of 32 bits. Duplicates (tied weights) share one place. The tensors
    keep their own storage: :meth:`pack` and :meth:`unpack` copy. Of a ``DTensor``, only the local shard is packed.

    Args:
        tensors: Real or complex floating-point tensors, of any shapes and strides.
        exact: Use float64 buffers, in which the mean of equal float32 numbers is exact.
        alignment: Begin each place at a multiple of this, and end each buffer with a whole block. The padding is
            zero. ``None`` for dense buffers.

    Example:
        >>> weight, bias = torch.ones(2, 2), torch.zeros(2)
        >>> flat = FlatBuffers([weight, bias])
        >>> flat.pack()
        >>> flat.buffers[0] /= 2
        >>> flat.unpack()
        >>> weight
        tensor([[0.5000, 0.5000],
                [0.5000, 0.5000]])
    """

    def __init__(
        self, tensors: Sequence[Tensor], *, exact: bool = False, alignment: int | None = None
    ) -> None:
        self.tensors = unique(tensors)
        self.exact = exact
        self.alignment = alignment
        local = list(map(elements, self.tensors))
        self._keys = list(map(self._key, local))
        self._shapes = [x.shape for x in local]
        # In order of first occurrence, which is that of the parameters and so the same on all ranks: buffers need no
        # names.
        self._sizes = {key: [HEADER] for key in self._keys}
        for key, tensor in zip(self._keys, local, strict=True):
            self._sizes[key].append(tensor.numel())
        self.buffers = [
            torch.zeros(sum(self._lengths(sizes)), device=device, dtype=dtype)
            for (device, dtype), sizes in self._sizes.items()
        ]
        self._carve()

    def clone(self) -> FlatBuffers:
        """Return new buffers with the same contents, for the same tensors."""
        return self.over([buffer.clone() for buffer in self.buffers])

    def over(self, buffers: Sequence[Tensor]) -> FlatBuffers:
        """Return the same places in other buffers of the same lengths, and of any dtypes."""
        other = copy(self)
        other.buffers = list(buffers)
        other._carve()
        return other

    def dense_scratch(self) -> FlatBuffers:
        """Return dense buffers in the memory of these, which must then be packed anew."""
        if self.alignment is None:
            return self
        dense = copy(self)
        dense.alignment = None
        pairs = zip(self.buffers, self._sizes.values(), strict=True)
        return dense.over([buffer[: sum(sizes)] for buffer, sizes in pairs])

    def to_dense(self) -> FlatBuffers:
        """Return the contents in dense buffers, which are copies only if there is padding between two places."""
        dense = self.dense_scratch()
        pairs = zip(dense.views, self.views, strict=True)
        if any(x.storage_offset() != y.storage_offset() for x, y in pairs):
            dense = dense.clone()
            dense.pack(self.views)
        return dense

    def copy_(self, other: FlatBuffers) -> None:
        """Take the contents of buffers for tensors of the same shapes, with any alignment."""
        if other.alignment != self.alignment:
            self.pack(other.views)
            return
        for buffer, source in zip(self.buffers, other.buffers, strict=True):
            buffer.copy_(source)

    def load(self, saved: Sequence[Tensor]) -> None:
        """Take the contents of dense buffers, as checkpoints hold them."""
        self.copy_(self.dense_scratch().over(saved))

    @property
    def blocks(self) -> list[Tensor]:
        """Of aligned buffers, the views of shape (m, 256) after the header."""
        return [buffer[HEADER:].view(-1, BLOCK) for buffer in self.buffers]

    def equal_part(self, buffer: int, index: int, count: int) -> Tensor:
        """Return one of some parts of a buffer that hold equally many elements of the tensors, with their padding."""
        if count == 1:
            return self.buffers[buffer][HEADER:]
        _, *sizes = list(self._sizes.values())[buffer]
        dense = aligned_starts(sizes, None)
        starts = aligned_starts(sizes, self.alignment)
        length = -(-dense[-1] // (count * BLOCK)) * BLOCK

        def position(element: int) -> int:
            place = bisect_right(dense, element) - 1
            return HEADER + starts[place] + element - dense[place]

        return self.buffers[buffer][position(index * length) : position((index + 1) * length)]

    @property
    def num_bytes(self) -> int:
        """Size of all buffers, in bytes."""
        return sum(buffer.nbytes for buffer in self.buffers)

    @property
    def members(self) -> list[list[int]]:
        """For each buffer, the indices of its tensors."""
        return [[i for i, x in enumerate(self._keys) if x == key] for key in self._sizes]

    def holds(self, tensors: Sequence[Tensor]) -> bool:
        """Tell whether these are the same tensor objects, in the same order."""
        return same_tensors(self.tensors, unique(tensors))

    def pack(self, source: Sequence[Tensor] | None = None) -> None:
        """Copy the tensors, or others of the same shapes (``source``), into the buffers."""
        copy_elements_(self.views, self.tensors if source is None else source)
        self.clear_padding()

    def clear_padding(self) -> None:
        """Set the elements between the places to zero."""
        if self._padding:
            torch._foreach_zero_(self._padding)

    def unpack(self, into: Sequence[Tensor] | None = None) -> None:
        """Copy the buffers into the tensors, or others of the same shapes (``into``)."""
        copy_elements_(self.tensors if into is None else into, self.views)

    def _key(self, tensor: Tensor) -> tuple[torch.device, torch.dtype]:
        dtype = torch.float64 if self.exact else accumulation_dtype(tensor.dtype)
        return tensor.device, dtype

    def _lengths(self, sizes: list[int]) -> list[int]:
        """Given those of a header and its places, add the length of the padding after each place, if there is any."""
        if self.alignment is None:
            return sizes
        lengths = [each for size in sizes[1:] for each in (size, -size % self.alignment)]
        lengths[-1] += -sum(lengths) % BLOCK
        return [HEADER, *lengths]

    def _carve(self) -> None:
        places = {}
        self._padding: list[Tensor] = []
        for (key, sizes), buffer in zip(self._sizes.items(), self.buffers, strict=True):
            parts = buffer.split_with_sizes(self._lengths(sizes))[1:]
            if self.alignment is not None:
                self._padding += [gap for gap in parts[1::2] if len(gap)]
                parts = parts[::2]
            places[key] = iter(parts)
        pairs = zip(self._keys, self._shapes, strict=True)
        self.views = [next(places[key]).view(shape) for key, shape in pairs]


def aligned_starts(sizes: Iterable[int], alignment: int | None) -> list[int]:
    """Return where consecutive places begin after the header, and last where the next one would.

    Example:
        >>> aligned_starts([3, 300], None), aligned_starts([3, 300], BLOCK)
        ([0, 3, 303], [0, 256, 768])
    """
    return list(accumulate((size + -size % (alignment or 1) for size in sizes), initial=0))


@torch.no_grad()
def distance(
    tensors: Sequence[Tensor], others: Sequence[Tensor], *, is_finite: bool = False
) -> Tensor:
    """Return the Euclidean distance between two models, a scalar on their device.

    Args:
        tensors: Parameters of one model.
        others: Parameters of the other, in the same order; further ones are ignored.
        is_finite: Whether one of the models is known to have no infinite entry.

    Example:
        >>> distance([torch.zeros(2), torch.zeros(1)], [torch.tensor([2.0, 3.0]), torch.tensor([6.0])])
        tensor(7.)
    """
    pairs = zip(tensors, others, strict=False)
    # A norm of norms: the difference of two whole models is never in memory at once.
    norms = [
        torch.linalg.vector_norm(subtract(elements(x), elements(y), is_finite=is_finite))
        for x, y in pairs
    ]
    return _norm_of(norms)


def difference(tensor: Tensor, other: Tensor) -> Tensor:
    """Subtract two weights; an infinite entry that both share has not moved.

    Example:
        >>> difference(torch.tensor([3.0, -torch.inf]), torch.tensor([1.0, -torch.inf]))
        tensor([2., 0.])
    """
    return (tensor - other).masked_fill_(tensor == other, 0)


def subtract(
    tensor: Tensor, other: Tensor, out: Tensor | None = None, *, is_finite: bool
) -> Tensor:
    """Return the :func:`difference`, in one pass if the weights are known to be finite."""
    if is_finite:
        return torch.sub(tensor, other, out=out)
    return difference(tensor, other) if out is None else out.copy_(difference(tensor, other))


def runs(
    tensors: Sequence[Tensor], *places: Sequence[Tensor], alignment: int | None = None
) -> Iterator[tuple[torch.dtype, list[Tensor]]]:
    """Join the places of consecutive tensors, so that an operation takes one kernel for all of them.

    Args:
        tensors: A run ends where their dtype changes.
        places: Lists of views of :class:`FlatBuffers`, one view per tensor. A run ends at a gap in any list.
        alignment: That of the buffers. Their padding is no gap, and is part of the run.

    Yields:
        The real dtype of the tensors of a run, and one vector per list.

    Example:
        >>> flat = FlatBuffers([torch.ones(2, 2), torch.ones(3), torch.ones(1).half()])
        >>> [(dtype, len(run)) for dtype, (run,) in runs(flat.tensors, flat.views)]
        [(torch.float32, 7), (torch.float16, 1)]
    """
    starts = aligned_starts((view.numel() for view in places[0]), alignment)

    def key(i: int) -> tuple[torch.dtype, list[tuple[int, int]]]:
        views = (each[i] for each in places)
        shifts = [
            (x.untyped_storage().data_ptr(), int(x.storage_offset()) - starts[i]) for x in views
        ]
        return tensors[i].dtype.to_real(), shifts

    for (dtype, _), group in groupby(range(len(tensors)), key):
        indices = list(group)
        first = indices[0]
        last = indices[-1]
        length = starts[last] + places[0][last].numel() - starts[first]
        yield dtype, [each[first].as_strided([length], [1]) for each in places]


def flat_distance(flat: FlatBuffers, other: FlatBuffers, *, is_finite: bool) -> Tensor:
    """Return the :func:`distance` between the contents of buffers of one layout."""
    norms = [
        torch.linalg.vector_norm(subtract(x, y, is_finite=is_finite))
        for first, second in zip(flat.buffers, other.buffers, strict=True)
        for x, y in chunks(first[HEADER:], second[HEADER:])
    ]
    return _norm_of(norms)


def _norm_of(norms: list[Tensor]) -> Tensor:
    total: Tensor = torch.linalg.vector_norm(torch.stack(norms) if norms else torch.zeros(1))
    return total


def unique(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Remove duplicates by identity, and keep the order of first occurrence."""
    return list({id(tensor): tensor for tensor in tensors}.values())


def same_tensors(first: Sequence[Tensor], second: Sequence[Tensor]) -> bool:
    """Return whether two sequences hold the same tensor objects in the same order."""
    return len(first) == len(second) and all(map(is_, first, second))


def spans(tensors: Sequence[Tensor], among: Sequence[Tensor]) -> list[slice]:
    """Return where some tensors lie in a vector of the real elements of ``among``."""
    chosen = set(tensors)
    ends = [0, *accumulate(real(x).numel() for x in among)]
    return [slice(*ends[i : i + 2]) for i, x in enumerate(among) if x in chosen]


def carry_over(values: Tensor, before: Sequence[Tensor], after: Sequence[Tensor]) -> Tensor:
    """Rearrange per-element state for another list of parameters; new parameters get zeros.

    Args:
        values: Its last dimension runs over the real elements of ``before``; padding is dropped.
        before: Parameters that ``values`` belongs to.
        after: Parameters that the result belongs to.

    Example:
        >>> a, b, c = torch.empty(1), torch.empty(2), torch.empty(1)
        >>> carry_over(torch.tensor([1, 2, 3]), [a, b], [b, c])
        tensor([2, 3, 0])
    """
    ends = list(accumulate(real(tensor).numel() for tensor in before))
    known = dict(zip(before, values.tensor_split(ends, dim=-1), strict=False))
    sizes = [real(tensor).numel() for tensor in after]
    result = values.new_zeros(*values.shape[:-1], sum(sizes))
    for tensor, part in zip(after, result.split(sizes, dim=-1), strict=True):
        if tensor in known:
            part[..., : known[tensor].shape[-1]] = known[tensor]
    return result


def real(tensor: Tensor) -> Tensor:
    """View a complex tensor as its real and imaginary parts; return others as they are."""
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def elements(tensor: Tensor) -> Tensor:
    """View the real numbers that this rank holds of a tensor: the local shard of a ``DTensor``, else :func:`real`."""
    if not is_sharded(tensor):
        return real(tensor)
    with torch.no_grad():
        return local_part(tensor).detach()


@torch.no_grad()
def copy_elements_(into: Sequence[Tensor], source: Sequence[Tensor]) -> None:
    """Copy the :func:`elements` of tensors into those of others."""
    foreach_copy_([elements(x) for x in into], [elements(x) for x in source])


def consensus_distance(squared: Sequence[float]) -> float:
    r"""Return the RMS distance of n models from their mean, :math:`\sqrt{\frac1n \sum_i \|x_i - \bar x\|^2}`.

    Example:
        >>> consensus_distance([9.0, 9.0])
        3.0
    """
    return math.sqrt(sum(squared) / len(squared))
