"""Put other values into the tensors of a module for a while."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from lightning_sgd._tensors.shards import copy_into, free_gathered_weights
from lightning_sgd.callbacks.tail_averaging.averaged_weights import copy_to_host, named_tensors


class SwappedTensors:
    """Tensors whose contents are replaced, with copies of what they held."""

    def __init__(self) -> None:
        self._own: dict[str, Tensor] = {}
        self._copies: dict[Tensor, Tensor] = {}
        self._module: nn.Module | None = None

    @property
    def own(self) -> Mapping[str, Tensor]:
        """What the replaced tensors held, by name."""
        return self._own

    @torch.no_grad()
    def swap_in(self, module: nn.Module, values: Mapping[str, Tensor]) -> None:
        """Replace the contents of the module's tensors of these names."""
        self._module, tensors = module, named_tensors(module)
        self.rebind(tensors)
        for name, value in values.items():
            tensor = tensors[name]
            if tensor not in self._copies:  # tied weights have several names
                # The copy first: whatever fails after it can be undone.
                self._copies[tensor] = tensor.detach().clone()
                copy_into(tensor, value)
            self._own[name] = self._copies[tensor]

    def rebind(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore into these tensors later, because moving or casting a module replaces its buffers."""
        self._copies = {tensors[name]: own for name, own in self._own.items() if name in tensors}

    def release(self) -> dict[str, Tensor]:
        """Leave the replaced contents for good, and return :attr:`own` on the CPU."""
        own, copies = self._own, {x: copy_to_host(x) for x in set(self._own.values())}
        self._own, self._copies, self._module = {}, {}, None
        return {name: copies[x] for name, x in own.items()}

    @torch.no_grad()
    def swap_out(self) -> None:
        """Restore the contents; without effect if nothing is replaced."""
        if self._module is not None:
            free_gathered_weights(self._module)  # the next forward pass would reuse them
        for tensor, own in self._copies.items():
            copy_into(tensor, own)
        self._own, self._copies, self._module = {}, {}, None
