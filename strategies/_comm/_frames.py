"""Send a container in frames while it is serialized, so that neither end holds all of its bytes.

Each frame follows a message with the number of bytes up to its end. One that adds nothing, or exceeds the limit, is
the last.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from lightning_sgd.strategies._comm.objects import UnreadableError, tensor_bytes, write_to

FRAME_BYTES = 2**22


def send_frames(thing: Any, send: Callable[[Tensor], object], limit: int) -> None:
    """Send a container; of one above the limit, only its beginning and its size."""
    size = min(FRAME_BYTES, tensor_bytes(thing) + 2**16)
    frame = torch.empty(size, dtype=torch.uint8, device="cpu")
    view, num_filled, total = frame.numpy().data, 0, 0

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
            view[num_filled : num_filled + length], content = content[:length], content[length:]
            num_filled += length
            if num_filled == size:
                flush()

    write_to(write, thing)
    flush()
    send(torch.tensor([total]))


def receive_frames(receive: Callable[[Tensor], object], limit: int) -> Iterator[memoryview]:
    """Yield the frames of :func:`send_frames`; each is valid until the next."""
    frame = torch.empty(0, dtype=torch.uint8, device="cpu")
    total, num_received = torch.tensor([0]), 0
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
