"""What a rank's own steps move in a round that keeps no copy of the weights at which it began."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import elements
from lightning_sgd.functional.distributed.lr_compensation import StridedSample, products, sample
from lightning_sgd.functional.distributed.outer_optimizer import fragment_of
from lightning_sgd.strategies._weights.parameters import copy_all_, positions


class SampledDisplacement:
    """Follows sampled coordinates from one global average to the next.

    Mixing and averaging preserve the mean of the replicas. The change of the weights over a whole round is therefore
    the mean of what their own steps moved, and this rank's part is that change less what the exchanges added.

    Args:
        params: Parameters whose ``fragment`` is equal on all replicas now.
    """

    def __init__(self, params: Sequence[Tensor], fragment: int = 0, num_fragments: int = 1) -> None:
        self._params = list(params)
        self._fragment = fragment
        self._num_fragments = num_fragments
        self._addresses: list[int] = []
        self._coordinates: StridedSample | None = None
        self._before_mixing: list[Tensor] | None = None
        self._begin = self._read()
        self._mixed = [torch.zeros_like(x) for x in self._begin]
        self.release()

    def _read(self) -> list[Tensor]:
        addresses = [elements(x).data_ptr() for x in self._params]
        if self._coordinates is None or addresses != self._addresses:
            self._coordinates = StridedSample(self._parts(), self._params)
            self._addresses = addresses
        return [x for _, x in self._coordinates.read()]

    def _parts(self) -> list[Tensor]:
        return [fragment_of(x, self._fragment, self._num_fragments) for x in self._params]

    def begin_at(self, parts: Sequence[Tensor]) -> None:
        """Measure from earlier values of the fragment."""
        self._begin = [x for _, x in sample(parts, self._params)]

    def release(self) -> None:
        """Stop holding the memory of the parameters, until they are read again."""
        self._coordinates = None

    @contextmanager
    def mixing(self) -> Iterator[None]:
        """Attribute what a block changes to the exchange with other replicas; an inner block ends an outer one."""
        addresses = self._addresses
        if self._before_mixing is None:
            self._before_mixing = self._read()
        yield
        self._end_mixing(addresses)

    def _end_mixing(self, addresses: list[int]) -> None:
        before, self._before_mixing = self._before_mixing, None
        if before is None:
            return
        for mixed, old, new in zip(self._mixed, before, self._read(), strict=True):
            mixed.add_(new - old)
        # If each step assigns new memory to the parameters, the old one must not be kept.
        if addresses != self._addresses:
            self.release()

    def is_among(self, listed: Sequence[Tensor]) -> bool:
        """Tell whether all its parameters are among these, as :meth:`state_dict` requires."""
        return set(listed).issuperset(self._params)

    def restrict(self, kept: Set[Tensor]) -> None:
        """Leave all other parameters out of the measurement, because they were averaged when they were frozen."""
        marks = []
        for param, local in zip(self._params, map(elements, self._parts()), strict=True):
            mark = 0.0 if param in kept else math.nan  # which `products` skips
            marks.append(local.new_full((), mark).expand_as(local))
        for mixed, (_, marked) in zip(self._mixed, sample(marks, self._params), strict=True):
            mixed.add_(marked)

    def products(self) -> Iterator[Tensor]:
        """After the global average, yield the products of this rank's displacement for each dtype and device."""
        for begin, mixed, end in zip(self._begin, self._mixed, self._read(), strict=True):
            mean = end - begin
            yield products(mean - mixed, mean)

    def state_dict(self, listed: Sequence[Tensor]) -> dict[str, Any]:
        """Return the samples, and the positions of their parameters among those of the optimizer."""
        return {"positions": positions(self._params, listed), "samples": self._begin + self._mixed}

    @classmethod
    def restore(
        cls, state: Mapping[str, Any], listed: Sequence[Tensor], fragment: int, num_fragments: int
    ) -> SampledDisplacement | None:
        """Continue from :meth:`state_dict`; ``None`` if the saved samples have other shapes."""
        params = [listed[i] for i in state["positions"] if i < len(listed)]
        restored = cls(params, fragment, num_fragments)
        samples = restored._begin + restored._mixed
        if [x.shape for x in samples] != [x.shape for x in state["samples"]]:
            return None
        copy_all_(samples, state["samples"])
        return restored
