"""Keep the zeros of a tensor that no replica moves, which a format of few bits would fill with noise.

A replica marks each block in which it has moved none of the origin's zeros, and the mean is marked if all its terms
are. The mark takes no byte: it negates the levels and the scale, whose product stays the same.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_sgd.functional.distributed.block_layout import BLOCK


def mark_(packed: Tensor, is_marked: Tensor) -> Tensor:
    """Mark some blocks, of shape (m, bytes), and return all."""
    flips = is_marked.to(torch.uint8)
    packed[:, :-2] ^= 255 * flips[:, None]
    packed[:, -1] ^= 128 * flips
    return packed


def marks(packed: Tensor) -> Tensor:
    """Return which blocks, of shape (…, bytes), are marked."""
    return packed[..., -1] >= 128


def mark_unmoved_(packed: Tensor, start: int, now: Tensor, origin: Tensor) -> None:
    """Mark the blocks of a tensor, which begins at ``start`` in the packed elements, or before them if negative."""
    is_moved = torch.logical_and(origin == 0, now).flatten()[max(-start, 0) :]
    is_moved = pad(is_moved, (0, -len(is_moved) % BLOCK)).view(-1, BLOCK).any(dim=1)
    blocks = packed[max(start, 0) // BLOCK :][: len(is_moved)]
    mark_(blocks, ~is_moved[: len(blocks)])


def kept_zeros(packed: Tensor, start: int, origin: Tensor) -> Tensor:
    """Return which elements of a tensor stay zero, given the mean of all blocks."""
    is_marked = marks(packed[start // BLOCK :][: -(-origin.numel() // BLOCK)])
    by_element = is_marked[:, None].expand(-1, BLOCK).flatten()[: origin.numel()]
    return (origin == 0).logical_and_(by_element.view_as(origin))
