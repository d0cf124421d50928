"""Find the entries whose gradient is zero on all ranks, and whose voted sign would be random."""

from __future__ import annotations

from functools import reduce

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_sgd.functional.distributed.sign_votes import pack_signs, unpack_signs
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose


def common_zeros(zeros: Tensor, exchange: AllToAll | None, step: int) -> Tensor:
    """Return which bits are set in the words of all ranks, as booleans; a collective.

    Two flags for each word of 64 bits settle most of them, such as the unused rows of an embedding.
    """
    common = zeros
    if exchange is not None:
        flags = pack_signs(torch.stack([zeros != 0, zeros == -1]))
        has_some, has_all = unpack_signs(_and_over_ranks(flags, exchange, step), len(zeros))
        common = -has_all.long()
        mixed = (has_some & ~has_all).nonzero().flatten()
        if len(mixed):
            common[mixed] = _and_over_ranks(zeros[mixed], exchange, step)
    return unpack_signs(common.view(torch.uint8), 64 * len(zeros))


def _and_over_ranks(bits: Tensor, exchange: AllToAll, step: int) -> Tensor:
    size = bits.numel()
    sent = pad(bits.flatten(), (0, -size % exchange.num_ranks)).view(exchange.num_ranks, -1)
    received = torch.empty_like(sent)
    messages = dict(enumerate(sent)), dict(enumerate(received))
    exchange.all_to_all(*messages, [], Purpose.GRADIENTS, step, layout=size, block=False)
    shards = exchange.all_gather(reduce(torch.bitwise_and, received), Purpose.GRADIENTS, step)
    return shards.flatten()[:size].view_as(bits)
