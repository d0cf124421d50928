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
        """Count the entries that are not zero before and after the hooks; a collective."""
        if self.is_masked:
            yield
            return
        before = _count_nonzero(params)
        yield
        after = _count_nonzero(params)
        # A gradient that was set to `None` needs no mask, since the optimizer skips it.
        has_fewer = [after[param] < count for param, count in before.items() if param in after]
        self.is_masked = bool(has_fewer) and bool(torch.stack(has_fewer).any())
        if self._exchange is not None:
            self.is_masked = any(
                self._exchange.gather_hashes(int(self.is_masked), Purpose.GRADIENTS, step)
            )

    def find_moving(self, row: Tensor, step: int) -> Tensor | None:
        """Return which entries of a gradient are not zero on some rank, or ``None`` without masks; a collective."""
        if not self.is_masked:
            return None
        is_moving = row.abs() > 0  # not for NaN, which has no vote
        if self._exchange is None:
            return is_moving
        bits = pack_signs(is_moving)
        sent = pad(bits, (0, -len(bits) % self._exchange.num_ranks)).view(
            self._exchange.num_ranks, -1
        )
        received = torch.empty_like(sent)
        messages = dict(enumerate(sent)), dict(enumerate(received))
        self._exchange.all_to_all(*messages, [], Purpose.GRADIENTS, step, layout=len(row))
        shards = self._exchange.all_gather(
            reduce(torch.bitwise_or, received), Purpose.GRADIENTS, step
        )
        return unpack_signs(shards.flatten(), len(row))


def _count_nonzero(params: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    return {
        param: param.grad.count_nonzero()
        for param in params
        if param.grad is not None and not param.grad.is_sparse
    }
