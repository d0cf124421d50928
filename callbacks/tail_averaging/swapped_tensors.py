"""Put other values into the tensors of a module for a while."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor


class SwappedTensors:
    """Tensors whose contents are replaced, with copies of what they held."""

    def __init__(self) -> None:
        self._own: dict[str, Tensor] = {}
        self._copies: dict[Tensor, Tensor] = {}

    @property
    def own(self) -> Mapping[str, Tensor]:
        """What the replaced tensors held, by name."""
        return self._own

    @torch.no_grad()
    def swap_in(self, tensors: Mapping[str, Tensor], values: Mapping[str, Tensor]) -> None:
        """Replace the contents of tensors.

        Args:
            tensors: By name.
            values: By the names of some of them.
        """
        self.rebind(tensors)
        for name, value in values.items():
            tensor = tensors[name]
            if tensor not in self._copies:  # tied weights have several names
                # The copy first: whatever fails after it can be undone.
                self._copies[tensor] = tensor.detach().clone()
                tensor.copy_(value)
            self._own[name] = self._copies[tensor]

    def rebind(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore into these tensors later, because moving or casting a module replaces its buffers."""
        self._copies = {tensors[name]: own for name, own in self._own.items() if name in tensors}

    @torch.no_grad()
    def swap_out(self) -> None:
        """Restore the contents; without effect if nothing is replaced."""
        for tensor, own in self._copies.items():
            tensor.copy_(own)
        self._own, self._copies = {}, {}
