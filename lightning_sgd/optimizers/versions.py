"""Detect writes to tensors by their version counters, without reading them or waiting for a device."""

from __future__ import annotations

import weakref

from torch import Tensor


class Version:
    """The identity and version of a tensor at one moment. Does not keep the tensor alive."""

    __slots__ = ("_number", "_tensor")

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = weakref.ref(tensor)
        self._number = _number_of(tensor)

    def is_of(self, tensor: Tensor) -> bool:
        """Return whether this is the same tensor, modified or not."""
        return self._tensor() is tensor

    def matches(self, tensor: Tensor) -> bool:
        """Return whether this is the same tensor, unmodified. Writes through ``.data`` are not seen."""
        return self.is_of(tensor) and self._number == _number_of(tensor)


def _number_of(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version  # inference tensors have no counter
