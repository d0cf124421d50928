"""Keep the weights in place whose gradients a hook sets to zero; the sign of zero would be drawn at random."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import reduce

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_sgd.functional.distributed.sign_votes import pack_signs, unpack_signs
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose

TINY = 1e-19
"""Clipping may round smaller entries to zero. In float16 it rounds larger ones too, which only costs bytes."""


class ZeroedEntries:
    """Notices that hooks mask gradients. From then on, ranks also exchange which entries are zero on all of them.

    Attributes:
        is_masked: Whether a hook has set entries to zero, on any rank.
    """

    def __init__(self, exchange: AllToAll | None) -> None:
        self._exchange = exchange
        self.is_masked = False

    @contextmanager
    def watch(self, params: Sequence[Tensor], step: int) -> Iterator[None]:
        """Look for entries that the hooks set to zero, until there are any; a collective."""
        if self.is_masked:
            yield
            return
        before = _sizable_entries(params)
        yield
        # A gradient that was set to `None` needs no mask, since the optimizer skips it.
        zeroed = [(was & (x.grad == 0)).any() for x, was in before.items() if x.grad is not None]
        self.is_masked = bool(zeroed) and bool(torch.stack(zeroed).any())
        if self._exchange is not None:
            said = self._exchange.gather_hashes(int(self.is_masked), Purpose.GRADIENTS, step)
            self.is_masked = any(said)

    def find_moving(self, row: Tensor, step: int) -> Tensor | None:
        """Return which entries of a gradient are not zero on some rank, or ``None`` without masks; a collective."""
        if not self.is_masked:
            return None
        is_moving = row.abs() > 0  # not for NaN, which has no vote
        if (exchange := self._exchange) is None:
            return is_moving
        bits = pack_signs(is_moving)
        sent = pad(bits, (0, -len(bits) % exchange.num_ranks)).view(exchange.num_ranks, -1)
        received = torch.empty_like(sent)
        messages = dict(enumerate(sent)), dict(enumerate(received))
        exchange.all_to_all(*messages, [], Purpose.GRADIENTS, step, layout=len(row))
        shards = exchange.all_gather(reduce(torch.bitwise_or, received), Purpose.GRADIENTS, step)
        return unpack_signs(shards.flatten(), len(row))


def _sizable_entries(params: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    """Find the entries that clipping cannot turn into zeros, as it does with tiny ones, and under an infinite norm."""
    gradients = {x: x.grad for x in params if x.grad is not None and not x.grad.is_sparse}
    is_finite = torch.nn.utils.get_total_norm(gradients.values()).isfinite()
    return {param: (gradient.abs() > TINY) & is_finite for param, gradient in gradients.items()}
