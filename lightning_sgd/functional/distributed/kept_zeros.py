"""Keep the zeros of a tensor that no replica moves, which a format of few bits would fill with noise.

A replica marks each block in which it has moved none of the origin's zeros, and the mean is marked if all its terms
are. The mark takes no byte: it negates the levels and the scale, whose product stays the same.
"""

from __future__ import annotations

import torch
from torch import Tensor


def mark_(packed: Tensor, is_marked: Tensor) -> Tensor:
    """Mark some blocks, of shape (m, bytes), and return all."""
    flips = is_marked.to(torch.uint8)
    packed[:, :-2] ^= 255 * flips[:, None]
    packed[:, -1] ^= 128 * flips
    return packed


def marks(packed: Tensor) -> Tensor:
    """Return which blocks, of shape (…, bytes), are marked."""
    return packed[..., -1] >= 128


def mark_unmoved_(packed: Tensor, weights: Tensor, origin: Tensor) -> None:
    """Mark the packed blocks in which the weights have all zeros of the origin; both have shape (m, 256)."""
    mark_(packed, ~torch.logical_and(origin == 0, weights).any(dim=1))


def kept_zeros(mean: Tensor, origin: Tensor) -> Tensor:
    """Return which elements of some blocks stay zero, given their packed mean."""
    return (origin == 0).logical_and_(marks(mean)[:, None])
