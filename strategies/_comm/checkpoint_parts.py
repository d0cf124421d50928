"""Send each rank's part of a checkpoint to rank 0."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.objects import (
    UnreadableError,
    from_frames,
    tensor_bytes,
    write_to,
)

FRAME_BYTES = 2**22

PART_FACTOR = 4
"""A rank's part of a checkpoint is read up to this multiple of rank 0's, plus ``PART_BYTES``."""
PART_BYTES = 2**26

Reader: TypeAlias = Callable[[Iterable[memoryview], int], Any]
"""Turns the frames of a part, and its limit in bytes, into its content."""


def send_frames(thing: Any, send: Callable[[Tensor], object], limit: int) -> None:
    """Send a container while it is serialized, so that neither end holds all of its bytes.

    Each frame follows the number of bytes up to its end. One that adds nothing, or exceeds the limit, is the last.
    """
    size = min(FRAME_BYTES, tensor_bytes(thing) + 2**16)
    frame = torch.empty(size, dtype=torch.uint8, device="cpu")
    view = frame.numpy().data
    num_filled = 0
    total = 0

    def flush() -> None:
        nonlocal num_filled, total
        total += num_filled
        if num_filled and total <= limit:
            send(torch.tensor([total]))
            send(frame[:num_filled])
        num_filled = 0

    def write(content: memoryview) -> None:
        nonlocal num_filled
        while length := min(len(content), size - num_filled):
            view[num_filled : num_filled + length] = content[:length]
            content = content[length:]
            num_filled += length
            if num_filled == size:
                flush()

    write_to(write, thing)
    flush()
    send(torch.tensor([total]))


def receive_frames(receive: Callable[[Tensor], object], limit: int) -> Iterator[memoryview]:
    """Yield the frames of :func:`send_frames`; each is valid until the next."""
    frame = torch.empty(0, dtype=torch.uint8, device="cpu")
    total = torch.tensor([0])
    num_received = 0
    while True:
        receive(total)
        if not 0 <= int(total) <= limit:
            raise UnreadableError(f"it has {int(total)} bytes, above the limit of {limit}")
        if (length := int(total) - num_received) == 0:
            return
        if not 0 < length <= FRAME_BYTES:
            raise UnreadableError(f"it has a frame of {length} bytes")
        if length > len(frame):
            frame = frame.new_empty(length)
        receive(frame[:length])
        num_received += length
        yield frame[:length].numpy().data


def gather_parts(
    exchange: Collectives, part: Any, step: int, read: Reader = from_frames
) -> list[Any] | None:
    """Gather containers of tensors on the CPU of rank 0, in order of rank; other ranks get ``None``.

    Rank 0 gets an :class:`UnreadableError` in place of a part that it refuses to read, and the ``OSError`` in
    place of one that ``read`` cannot store. Its own part is not copied. The parts are checkpoint contents, so they
    are counted apart from the traffic of training.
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
    def receive(frame: Tensor) -> None:
        dist.recv(frame, group_src=peer, group=exchange.messages)
        exchange.count_gathered(peer, frame.nbytes)

    frames = receive_frames(receive, limit)
    try:
        return read(frames, limit)
    except (UnreadableError, OSError) as error:
        with suppress(UnreadableError):
            deque(frames, maxlen=0)  # or the sender would hang
        return error
