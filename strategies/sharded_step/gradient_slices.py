"""The mean gradient of some parameters over the ranks: this rank's slices of it, or all of it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import reduce
from itertools import compress

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_gradients import expect_dense
from lightning_sgd.functional.distributed.sharded_step import SliceTable
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import layout, short_hash
from lightning_sgd.strategies._equal.gradient_replica import combine_masks


class GradientSlices:
    """Averages the gradients of a list of parameters, which is the same on all ranks.

    Args:
        names: The name of each parameter, by its ``id``.

    Attributes:
        dtype: Type of the exchanged gradients.
    """

    def __init__(self, params: list[Tensor], exchange: AllToAll, names: Mapping[int, str]) -> None:
        self.params = params
        self.table = SliceTable([param.shape for param in params], exchange.num_ranks)
        # Means over many ranks would stall at the resolution of 16 bits.
        self.dtype = reduce(torch.promote_types, {x.dtype for x in params}, torch.float32)
        self._exchange = exchange
        self._layout = layout((names.get(id(param), "?"), param) for param in params)

    def reduce_scatter(
        self, freed: Iterable[Tensor], step: int, *, block: bool = True
    ) -> tuple[Tensor, list[bool]]:
        """Return the mean gradient of this rank's slices, of shape (s,), and which parameters have one; a collective.

        The gradients of the parameters ``freed`` are set to ``None`` before memory of that size is needed for what
        arrives.
        """
        device = self.params[0].device
        for param in self.params:
            if param.grad is not None:
                expect_dense(param.grad)
        used = [param.grad is not None for param in self.params]
        sent = self.table.pack([param.grad for param in self.params], self.dtype, device)
        for param in freed:
            param.grad = None
        # A rank without a gradient counts as one with a gradient of zeros, as in DDP.
        mean, metadata = self._exchange.reduce_scatter_mean(
            sent,
            [short_hash(bytes(used))],
            Purpose.GRADIENTS,
            step,
            layout=self._layout,
            block=block,
        )
        hashes = [theirs for theirs, _ in metadata]
        return mean, combine_masks(self._exchange, used, hashes, step, device, bool)

    @torch.no_grad()
    def all_reduce(self, step: int) -> None:
        """Replace the gradients by their mean, as DDP does; a collective."""
        row, used = self.reduce_scatter(self.params, step, block=False)  # the gather waits for both
        rows = self._exchange.all_gather(row, Purpose.GRADIENTS, step)
        gradients = [torch.empty_like(param) for param in self.params]
        self.table.unpack(rows, gradients)
        for param, gradient in compress(zip(self.params, gradients, strict=True), used):
            param.grad = gradient
