"""Sums by sample of values whose samples are given by indices."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import upload


def segment_sum(values: Tensor, ids: Tensor, num_segments: int) -> Tensor:
    """Sum the rows of ``values`` that have the same index, deterministically.

    Example:
        >>> segment_sum(torch.tensor([1.0, 2.0, 4.0]), torch.tensor([2, 0, 2]), 3)
        tensor([2., 0., 5.])
    """
    ids = upload(ids.flatten(), values.device)
    zeros = values.new_zeros(num_segments, *values.shape[1:])
    # Each of the two is nondeterministic on the other kind of device.
    if values.is_cpu:
        return zeros.index_add(0, ids, values)
    return zeros.index_put((ids,), values, accumulate=True)


def ratio(sums: Tensor, masses: Tensor) -> Tensor:
    """Divide, with 0 for a sample that has no mass."""
    return sums / torch.where(masses == 0, 1.0, masses)
