"""Reduce a sparse gradient to a few numbers, at a cost that follows its stored entries."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_sgd.functional.precision import accumulation_dtype

_PRIME = 2**31 - 1


def _entries(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the positions in the flattened real tensor, which may repeat, and the values."""
    tensor = tensor.detach().to_sparse_coo()
    values = tensor._values()
    rows = 0
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    for index, size in zip(tensor._indices(), tensor.shape, strict=False):
        rows = rows * size + index
    width = math.prod(values.shape[1:])
    positions = torch.as_tensor(rows)[:, None] * width + torch.arange(width, device=values.device)
    return positions.flatten(), values.flatten().to(accumulation_dtype(values.dtype))


def select_entries(tensor: Tensor, index: Tensor) -> Tensor:
    """Return ``tensor.to_dense().flatten()[index]`` for an ascending index.

    Example:
        >>> select_entries(torch.eye(3).to_sparse(1), torch.tensor([0, 5, 8]))
        tensor([1., 0., 1.])
    """
    positions, values = _entries(tensor)
    places = torch.searchsorted(index, positions).clamp(max=len(index) - 1)
    sums = values.new_zeros(len(index))
    sums.index_add_(0, places, values.where(index[places] == positions, 0))
    return sums[torch.searchsorted(index, index)]  # the index may repeat, too


def count_sketch(tensor: Tensor, width: int, seed: int) -> Tensor:
    """Return a count sketch, which keeps inner products on average; a subset of coordinates would miss most rows."""
    positions, values = _entries(tensor)
    hashes = (positions + seed % _PRIME) % _PRIME
    for factor in (48271, 69621):  # squaring makes the signs of neighbors independent
        hashes = (hashes * hashes % _PRIME * factor + hashes + 1) % _PRIME
    return values.new_zeros(width).index_add(0, hashes // 2 % width, values * (hashes % 2 * 2 - 1))
