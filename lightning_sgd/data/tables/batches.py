"""Batches of rows, and of groups that stay together."""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

Batch: TypeAlias = tuple[Tensor, ...] | dict[str, Tensor] | Tensor


class TableRows(Dataset[Batch]):
    """Rows of several tensors; a list of indices gives a whole batch, several times faster than stacking rows.

    Args:
        tensors: Tensors with the same first dimension. A single tensor is returned without a tuple.
    """

    def __init__(self, *tensors: Tensor) -> None:
        self.tensors = tensors

    def __len__(self) -> int:
        return len(self.tensors[0])

    def __getitem__(self, index: int | list[int]) -> Batch:
        if isinstance(index, list):
            # NumPy reads a list, and `index_select` copies rows, several times as fast as `tensor[index]`.
            rows = torch.from_numpy(np.array(index, dtype=np.int64))
            batch = tuple(tensor.index_select(0, rows) for tensor in self.tensors)
        else:
            batch = tuple(tensor[index] for tensor in self.tensors)
        return batch if len(batch) > 1 else batch[0]

    __getitems__ = __getitem__  # torch's name for the way to a whole batch


class TableGroups(Dataset[Batch]):
    """Whole groups of rows; a batch of groups is a dictionary with the rows of all of them.

    Args:
        tensors: Tensors by batch key. ``group`` holds each row's group ID.
    """

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        self.tensors = tensors
        _, places, sizes = tensors["group"].unique(return_inverse=True, return_counts=True)
        self.rows = places.argsort(stable=True).split(sizes.tolist())

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int | list[int]) -> Batch:
        numbers = [index] if isinstance(index, int) else index
        rows = torch.cat([self.rows[number] for number in numbers])
        return {key: tensor[rows] for key, tensor in self.tensors.items()}

    __getitems__ = __getitem__


def as_it_is(batch: Batch) -> Batch:
    """Return an already collated batch unchanged."""
    return batch
