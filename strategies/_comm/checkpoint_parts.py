"""Send each rank's part of a checkpoint to rank 0."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, TypeAlias

import torch.distributed as dist

from lightning_sgd.strategies._comm._frames import receive_frames, send_frames
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.objects import UnreadableError, from_frames, tensor_bytes

PART_FACTOR, PART_BYTES = 4, 2**26
"""A rank's part of a checkpoint is read up to this multiple of rank 0's, and this many bytes more."""

Reader: TypeAlias = Callable[[Iterable[memoryview], int], Any]
"""Turns the frames of a part, and its limit in bytes, into its content."""


def gather_parts(
    exchange: Collectives, part: Any, step: int, read: Reader = from_frames
) -> list[Any] | None:
    """Gather containers of tensors on the CPU of rank 0, in order of rank; other ranks get ``None``.

    Rank 0 gets an :class:`UnreadableError` in place of a part that it refuses to read, and the ``OSError`` in
    place of one that ``read`` cannot store. Its own part is not copied. The parts are checkpoint contents, so they
    do not count as training traffic.
    """
    with exchange.timed(Purpose.STATE, step):
        # Parts are alike: what one rank keeps beside its weights, such as priorities, does not change their order.
        limit = PART_FACTOR * exchange.gather_numbers([tensor_bytes(part)])[0][0] + PART_BYTES
        if exchange.rank:
            send_frames(part, lambda x: dist.send(x, group_dst=0, group=exchange.messages), limit)
            return None
        peers = range(1, exchange.num_ranks)
        return [part, *(_receive_part(exchange, peer, read, limit) for peer in peers)]


def _receive_part(exchange: Collectives, peer: int, read: Reader, limit: int) -> Any:
    frames = receive_frames(lambda x: dist.recv(x, group_src=peer, group=exchange.messages), limit)
    try:
        return read(frames, limit)
    except (UnreadableError, OSError) as error:
        with suppress(UnreadableError):
            deque(frames, maxlen=0)  # or the sender would hang
        return error
