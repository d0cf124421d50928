"""Follow whole rows through code that assembles or rearranges a batch, with the tracer's rules.

Two draws of a sample may share its tensors, so a row has a set of candidates instead of one owner. For each call, the
rows of the operands are numbered, the numbers are traced as owners, and the result is read back as rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import chain, compress
from operator import and_
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from lightning_sgd._capture.indexing import as_tuple
from lightning_sgd._capture.owners import (
    SEVERAL,
    Layouts,
    Owners,
    TensorTable,
    merge_ids,
    reduced,
    sole_owner,
)
from lightning_sgd._capture.rules import (
    JOINS,
    STATISTICS,
    Call,
    is_elementwise,
    join_dim,
    name_of,
    operands_of,
    rule_of,
)
from lightning_sgd._capture.tracer import results_of, trace
from lightning_sgd._tensors.batches import Place, children, tensors_in

Candidates: TypeAlias = int
"""Items that something may come from: bit k is set for item k, and 0 is unknown."""

_SELECTIONS = frozenset({"getitem", "index_select", "narrow", "repeat", "tile"})
"""With joins, the only operations that may change the number of rows; others would fold elements into them."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Which items a tensor comes from.

    Attributes:
        rows: Candidates of each row or piece along ``dim``; of the whole tensor, where that is ``None``.
        merges: Whether elements were computed from several items.
        sizes: Of the pieces, unless each is one row.
    """

    rows: tuple[Candidates, ...]
    dim: int | None = None
    merges: bool = False
    sizes: tuple[int, ...] = ()

    def spread(self, numbers: Tensor, ndim: int) -> Tensor:
        """Broadcast one number per row or piece to the elements of a tensor with ``ndim`` dimensions."""
        if self.sizes:
            numbers = numbers.repeat_interleave(torch.tensor(self.sizes, device="cpu"))
        return numbers.view([-1 if dim == self.dim else 1 for dim in range(ndim)])


_MERGED = Origin((), merges=True)


class Follower(TorchFunctionMode):
    """Keep the origin of each tensor that torch computes while the mode is on, for as long as the tensor lives."""

    def __init__(self) -> None:
        super().__init__()
        self.origins: TensorTable[Origin] = TensorTable()

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Call the function as it is, and note where its results come from."""
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        name = name_of(func)
        if not args and "tensors" in kwargs:
            args = (kwargs["tensors"],)
            kwargs = {k: x for k, x in kwargs.items() if k != "tensors"}
        results = results_of(name, args, result)
        if results and (name != "setitem" or self.origin(args[2])):
            try:
                found = self._follow(Call(name, func, args, kwargs, results, on_host=True))
            except Exception:  # such as an index that cannot be read; the rows are unknown then
                found = [None] * len(results)
            for each, origin in zip(results, found, strict=True):
                self.origins.set(each, origin if isinstance(each, Tensor) else None)
        return result

    def origin(self, value: Any) -> Origin | None:
        """Return where an operand or a part of the batch comes from."""
        return self.origins.get(value)

    def layouts(self, batch: Any, order: Sequence[int]) -> Layouts:
        """Find the row of each element, for the tensors of the batch whose first dimension is not the rows."""
        found = {}
        for place, tensor in tensors_in(batch).items():
            origin = self.origin(tensor)
            if origin is None or tensor.is_nested or not origin.rows:
                continue
            # Two draws of a sample share their tensors, so a position in a list decides between them.
            is_shared = origin.rows[0].bit_count() > 1
            keys = _positions(batch, place, len(order)) if is_shared else []
            hints = [keys] if origin.dim is None else [[k] for k in range(len(origin.rows))]
            rows = [_row_of(*each, order) for each in zip(origin.rows, hints, strict=True)]
            is_usual = origin.dim == 0 and not origin.sizes and rows == list(range(len(order)))
            if not is_usual and None not in rows:
                ids = origin.spread(torch.tensor(rows, device="cpu"), tensor.ndim)
                found[place] = tensor.shape, ids
        return found

    def _follow(self, call: Call) -> Sequence[Origin | None]:
        name = call.name
        num = len(call.results)
        origins = ((x, self.origin(x)) for x in operands_of(call.args, call.kwargs))
        known = [(x, origin) for x, origin in origins if origin]
        if not known or name.startswith("new") or name.endswith("_like"):  # these take no values
            return [None] * num
        combines = name in JOINS or name == "setitem" or is_elementwise(name)
        if any(origin.merges and (combines or x is call.args[0]) for x, origin in known):
            stays_merged = rule_of(name) and name not in STATISTICS
            return [_MERGED if stays_merged else None] * num
        if name not in JOINS and all(x.dim is None and not x.merges for _, x in known):
            common = reduce(and_, (origin.rows[0] for _, origin in known))
            if common and (name != "setitem" or self.origin(call.args[0])):
                return [Origin((common,))] * num  # whatever is computed from one item belongs to it
        # Loops over rows make a call per row, so these two take no detour through a tensor of all rows.
        first = self.origin(call.args[0])
        if name == "setitem":
            target, index, written = call.args[:3]
            value = self.origin(written)
            if value and value.dim is None:
                return [_with_row(first, target, index, value.rows[0])]
        is_row = name == "getitem" and type(call.args[1]) is int
        if is_row and first and first.dim == 0 and not first.sizes:
            candidates = first.rows[call.args[1]]
            return [Origin((candidates,)) if candidates else None]
        rows = _Rows(call, self.origin, known)
        return [
            None if x is None else rows.origin(x, each)
            for x, each in zip(trace(rows.call), call.results, strict=True)
        ]


class _Rows:
    """The rows of the operands of one call, numbered.

    Attributes:
        call: With these numbers as owners.
    """

    def __init__(
        self,
        call: Call,
        origin_of: Callable[[Any], Origin | None],
        known: Sequence[tuple[Any, Origin]],
    ) -> None:
        self._origin_of = origin_of
        self._is_join = call.name in JOINS
        self._candidates: list[Candidates] = []
        self._numbers: dict[Origin, Tensor] = {}
        self._source = next(
            ((x, origin.dim) for x, origin in known if self._has_rows(origin)), None
        )
        self._is_aligned = True
        parents = [] if self._is_join else [x for each, _ in known if (x := self._owners(each))]
        self.call = call._replace(parents=parents, owners_of=self._owners, merge=self._merge)
        index = [x.ndim for x in operands_of(call.args, call.kwargs)[1:] if isinstance(x, Tensor)]
        self._selects = call.name in _SELECTIONS and index in ([], [0], [1])

    def _has_rows(self, origin: Origin) -> bool:
        """Return whether an operand has rows; a join takes a stack of views of one item for a whole."""
        return origin.dim is not None and not (self._is_join and len(set(origin.rows)) == 1)

    def _owners(self, value: Any) -> Owners | None:
        origin = self._origin_of(value)
        first = len(self._candidates)
        if origin is None or origin.merges or not isinstance(value, Tensor):
            return None
        if not self._has_rows(origin):
            self._candidates.append(origin.rows[0])
            return Owners(value, first)
        if origin not in self._numbers:
            self._candidates += origin.rows
            self._numbers[origin] = torch.arange(first, len(self._candidates), device="cpu")
        return Owners(value, origin.spread(self._numbers[origin], value.ndim).detach)

    def _merge(self, one: Tensor, other: Tensor) -> Tensor:
        """Merge numbers. Two rows agree if they have a candidate in common."""
        one, other = one.cpu(), other.cpu()
        ids = merge_ids(one, other)
        differ = ids == SEVERAL
        if not differ.any():
            return ids
        # One integer per pair: the elements of a piece repeat it, and there may be millions.
        base = len(self._candidates) - SEVERAL
        keys = ((one - SEVERAL) * base + other - SEVERAL)[differ]
        keys, inverse = keys.unique_consecutive(return_inverse=True)
        pairs = (divmod(key, base) for key in keys.tolist())
        agreed = [self._common(a + SEVERAL, b + SEVERAL) for a, b in pairs]
        # A row that meets all others, as in a matrix of pairs or a shift by one sample's value, is no MixUp.
        self._is_aligned &= SEVERAL not in agreed or one.numel() == other.numel() == ids.numel()
        return ids.masked_scatter(differ, torch.tensor(agreed, device="cpu")[inverse])

    def _common(self, one: int, other: int) -> int:
        if SEVERAL in (one, other):
            return SEVERAL
        a, b = self._candidates[one], self._candidates[other]
        self._candidates.append(a & b if a and b else a or b)
        return SEVERAL if a and b and not a & b else len(self._candidates) - 1

    def origin(self, owners: Owners, result: Tensor) -> Origin | None:
        """Read the owners of a result as rows."""
        name = self.call.name
        source, dim = self._source or (result, None)
        length = None if dim is None else source.shape[dim]
        if dim is not None and result.ndim == source.ndim and not result.shape[dim]:
            return Origin((), dim)
        may_differ = self._selects or self._is_join or length is None
        # Decided before the owners are computed, which a reshape or a mask would spell out.
        if not (may_differ or length in result.shape or name in ("select", "unbind")):
            return None
        ids = owners.ids()
        if ids is None or not ids.numel() or (name in STATISTICS and result.ndim < 2):
            return None  # a number per row, such as a length, may be sorted apart from the batch
        ids = ids.cpu()
        owner = sole_owner(ids)
        if owner is not None and owner >= 0:
            dim = self._dim_of_one_item(result)
            num_rows = 1 if dim is None else result.shape[dim]
            return self._of_column(ids.flatten().expand(num_rows), dim)
        found = self._find_column(ids)
        if found is None:
            return _MERGED if self._mixes_rows(result) else None
        column, dim = found
        if may_differ or len(column) == length:
            return self._of_column(column, dim)
        return None

    def _dim_of_one_item(self, result: Tensor) -> int | None:
        """One item is a row where a join or a filter leaves only that one, and otherwise a whole."""
        if self._is_join:
            return join_dim(self.call)
        source, dim = self._source or (result, None)
        if dim is None:
            return None
        if self._selects:
            is_row = result.ndim == source.ndim
        else:
            is_row = source.shape[dim] == 1 and result.shape[dim:][:1] == (1,)
        return dim if is_row else None

    def _find_column(self, ids: Tensor) -> tuple[Tensor, int] | None:
        """Return the owners along the first dimension in which no slice has several, and that dimension."""
        varying = [dim for dim, size in enumerate(ids.shape) if size != 1]
        for dim in varying:
            others = [other for other in varying if other != dim]
            column = reduced(ids, others, self._merge).flatten()
            if column.min() > SEVERAL:
                return column, dim
        return None

    def _mixes_rows(self, result: Tensor) -> bool:
        name = self.call.name
        if result.ndim == 0 or name in STATISTICS:
            return False
        return name in ("setitem", "cat") or (is_elementwise(name) and self._is_aligned)

    def _of_column(self, column: Tensor, dim: int | None) -> Origin | None:
        """Read the numbers along the dimension of the rows; for concatenated pieces, there is one per element."""
        candidates = self._candidates
        if self._is_join and self._source is None:
            if column.min() < 0:
                return None
            sizes = column.bincount(minlength=len(candidates)).tolist()
            if set(sizes) == {1}:
                return Origin(tuple(candidates), dim)
            return Origin(tuple(candidates), dim, sizes=tuple(sizes))
        pieces = next((each for each in self._numbers if each.sizes), None)
        if pieces is None or dim is None:
            rows = tuple(candidates[k] if k >= 0 else 0 for k in column.tolist())
            return Origin(rows, dim) if any(rows) else None
        # Pieces are followed only while they stay in place.
        numbers, counts = column.unique_consecutive(return_counts=True)
        if counts.tolist() != list(filter(None, pieces.sizes)) or numbers.min() < 0:
            return None
        found = (candidates[k] for k in numbers.tolist())
        stay = all(map(and_, found, compress(pieces.rows, pieces.sizes)))
        return replace(pieces, dim=dim) if stay else None


def _with_row(origin: Origin | None, target: Tensor, index: Any, item: Candidates) -> Origin | None:
    """Return the origin after an item is written to a row, as in ``padded[i, : len(x)] = x``."""
    entries = as_tuple(index)
    dim = next((k for k, entry in enumerate(entries) if not isinstance(entry, slice)), 0)
    row = entries[dim]
    has_other_rows = origin and (origin.sizes or origin.dim not in (None, dim))
    if type(row) is not int or has_other_rows:
        return None
    rows = list(origin.rows) if origin and origin.dim == dim else [0] * target.shape[dim]
    if len(entries) > 1 and rows[row]:
        rows[row] &= item  # the rest of the row keeps its values
    else:
        rows[row] = item
    if not rows[row]:
        return _MERGED
    return Origin(tuple(rows), dim)


def _positions(batch: Any, place: Place, num_rows: int) -> list[int]:
    """Return the positions of a place in those lists that have one entry for each row."""
    positions = []
    for key in place:
        entries = children(batch)
        if key.isdigit() and len(entries) == num_rows:
            positions.append(int(key))
        batch = entries[key]
    return positions


def _row_of(candidates: Candidates, hints: Sequence[int], order: Sequence[int]) -> int | None:
    rows = chain(hints, range(len(order)))
    return next((k for k in rows if k < len(order) and candidates >> order[k] & 1), None)
