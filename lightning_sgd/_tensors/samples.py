"""Count, compare and select the samples of a batch.

The size that a loader declares is the ``batch_size`` of its batch sampler, of itself, or of its sampler. The number of
samples in a batch is the first of these that applies:

1. The number of packed sequences in a single row with ``position_ids`` or ``cu_seq_lens_q``, as
   ``DataCollatorWithFlattening`` makes it.
2. The batch's attribute ``batch_size`` or ``num_graphs``, as in PyTorch Geometric.
3. The declared size, if some field has that many rows. A declared 1 counts only if torch's own ``DataLoader`` collates.
4. Without a declared size, the first dimension on which all fields agree.
5. For an incomplete batch, the first dimension below the declared size.
6. The declared size, if torch's own ``DataLoader`` collates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence, pack_sequence, unpack_sequence
from torch.utils.data import BatchSampler, DataLoader

from lightning_sgd._tensors.batches import (
    IGNORE_INDEX,
    MAIN_INPUTS,
    Place,
    is_atomic,
    is_column,
    leaves,
    map_leaves,
    tensors_in,
)
from lightning_sgd._tensors.devices import upload

_MAX_FIELDS = 3  # n entries with n rows each count as fields up to this n, and as samples beyond


def _num_rows(leaf: Any) -> int | None:
    if isinstance(leaf, PackedSequence):
        return int(leaf.batch_sizes[0])
    if isinstance(leaf, Tensor):
        return leaf.size(0) if leaf.ndim else None
    return len(leaf) if is_column(leaf) or (isinstance(leaf, np.ndarray) and leaf.ndim) else None


def packed_lengths(batch: Any) -> Tensor | None:
    """Return the lengths of the sequences that a padding-free batch packs into one row; ``None`` for other batches.

    Example:
        >>> import torch
        >>> packed_lengths({"position_ids": torch.tensor([[0, 1, 2, 0, 1]])})
        tensor([3, 2])
    """
    fields = {place[-1]: tensor for place, tensor in tensors_in(batch).items() if place}
    if "cu_seq_lens_q" in fields:
        return fields["cu_seq_lens_q"].diff().long()
    positions = fields.get("position_ids")
    mask = fields.get("attention_mask")
    if positions is None or positions.shape[:-1] != (1,) or (mask is not None and not mask.all()):
        return None
    if any(len(fields[name]) != 1 for name in MAIN_INPUTS if name in fields):
        return None  # one row of positions that all samples share
    starts = positions[0] == positions[0, 0]
    return starts.cumsum(0).bincount()[1:]


def num_samples(batch: Any) -> int | None:
    """Count the samples of a batch: the most common first dimension, or ``None`` if there is none or a tie.

    Example:
        >>> import torch
        >>> num_samples({"x": torch.ones(4, 8), "y": torch.ones(4), "class_weights": torch.ones(10)})
        4
    """
    if (lengths := packed_lengths(batch)) is not None:
        return len(lengths)
    found = [leaf for _, leaf in leaves(batch) if _num_rows(leaf)]
    # From the most to the least reliable evidence.
    for kind in (PackedSequence, Tensor, object):
        votes = Counter(_num_rows(leaf) for leaf in found if isinstance(leaf, kind)).most_common(2)
        if votes:
            return None if len(votes) == 2 and votes[0][1] == votes[1][1] else votes[0][0]
    return None


def batch_size_of(batch: Any, loader: object = None, declared: int | None = None) -> int | None:
    """Count samples by reconciling a batch with its loader's size, or ``declared``; ``None`` if they conflict.

    Example:
        >>> import torch
        >>> graphs = {"nodes": torch.ones(90, 8), "owner": torch.ones(90), "y": torch.ones(4)}
        >>> batch_size_of(graphs, DataLoader(range(8), batch_size=4)), batch_size_of(graphs)
        (4, None)
    """
    stated = _stated_size(batch)
    if stated is not None:
        return stated
    declared = declared or loader_batch_size(loader)
    counts = (_num_rows(leaf) for _, leaf in leaves(batch))
    rows = {num for num in counts if num}
    is_collated = has_plain_batches(loader)  # from at most `declared` samples
    if not rows or (declared in rows and (declared != 1 or is_collated)):
        return declared
    if declared is None or declared == 1:  # 1 is also the default that a subclass inherits
        rows = rows - {1} or rows  # one row may be broadcast
        return rows.pop() if len(rows) == 1 else None
    if is_collated and {x.shape[1:2] for x in tensors_in(batch).values()} == {(declared,)}:
        return declared  # time first
    if max(rows) < declared:
        return num_samples(batch)
    # Longer dimensions count nodes or tokens. An edge index has two rows.
    incomplete = [num for num in rows if 2 < num < declared]
    if len(incomplete) == 1:
        return incomplete[0]
    return declared if is_collated else None


def _stated_size(batch: Any) -> int | None:
    """Return the number of samples of packed sequences, or of a batch that knows it."""
    lengths = packed_lengths(batch)
    if lengths is not None:
        return len(lengths)
    for name in ("batch_size", "num_graphs"):  # as graph libraries state it
        with suppress(Exception):  # a dictionary whose keys are its attributes raises KeyError
            stated = getattr(batch, name)
            if isinstance(stated, int):
                return stated
    return None


def loader_batch_size(loader: object) -> int | None:
    """Return the size of full batches that a data loader or its samplers declare; see :func:`batch_size_of`."""
    owners = getattr(loader, "batch_sampler", None), loader, getattr(loader, "sampler", None)
    sizes = (getattr(owner, "batch_size", None) for owner in owners)
    return next((int(size) for size in sizes if isinstance(size, Integral) and size), None)


def has_plain_batches(loader: object) -> bool:
    """Return whether batches are groups of what the sampler yields, collated, and nothing else."""
    if not isinstance(loader, DataLoader) or type(loader.batch_sampler) is not BatchSampler:
        return False
    methods = type(loader).__iter__, type(loader)._get_iterator
    return all(each.__module__.startswith(("torch.", "lightning_sgd.")) for each in methods)


def worker_settings(loader: Any) -> dict[str, Any]:
    """Return the ``DataLoader`` arguments for another pass over a data set that may be readable only in workers."""
    names = "num_workers", "worker_init_fn", "multiprocessing_context"
    return {name: getattr(loader, name) for name in names if hasattr(loader, name)}


def take_rows(batch: Any, rows: Tensor, num_rows: int, ragged: bool = False) -> Any:
    """Select rows of every leaf that has ``num_rows`` of them.

    With ``ragged``, lists and tuples may hold one entry of any kind per sample, which ``default_collate`` never makes.

    Example:
        >>> import torch
        >>> take_rows({"x": torch.arange(3), "name": ["a", "b", "c"], "t": 5}, torch.tensor([2, 0]), 3)
        {'x': tensor([2, 0]), 'name': ['c', 'a'], 't': 5}
    """

    def is_sample_list(value: Any) -> bool:
        return ragged and _is_sample_list(value, num_rows, is_root=value is batch)

    def take(leaf: Any) -> Any:
        if _num_rows(leaf) != num_rows and not is_sample_list(leaf):
            return leaf
        if isinstance(leaf, Tensor):
            return leaf[upload(rows, leaf.device)]
        if isinstance(leaf, np.ndarray):
            return leaf[rows.tolist()]
        if isinstance(leaf, PackedSequence):
            sequences = unpack_sequence(leaf)
            return pack_sequence([sequences[row] for row in rows.tolist()], enforce_sorted=False)
        return type(leaf)(leaf[row] for row in rows.tolist())

    return map_leaves(take, batch, is_leaf=lambda value: is_atomic(value) or is_sample_list(value))


def _is_sample_list(value: Any, num_rows: int, is_root: bool) -> bool:
    """Tell a list of samples from one of fields, such as ``(x, y)`` in a batch of two."""
    if type(value) not in (list, tuple) or len(value) != num_rows:
        return False
    are_fields = (
        _num_rows(each) == num_rows or (type(each) in (list, tuple) and len(each) == num_rows)
        for each in value
    )
    if is_root:
        return not any(are_fields) and (
            num_rows > _MAX_FIELDS or any(num_samples(each) != num_rows for each in value)
        )
    return num_rows > _MAX_FIELDS or not all(are_fields)


def varying_lengths(samples: Sequence[Any]) -> dict[str, Tensor]:
    """Return the product of the dimensions in which samples differ, for each tensor, array or list of numbers.

    Example:
        >>> varying_lengths([{"x": torch.ones(n, 6), "y": [0, 1]} for n in (2, 5)])
        {'x': tensor([2, 5])}
    """

    def is_leaf(value: Any) -> bool:
        is_vector = isinstance(value, list) and (not value or isinstance(value[0], (int, float)))
        return is_vector or is_atomic(value)

    shapes: dict[Place, list[tuple[int, ...]]] = {}
    for sample in samples:
        for place, leaf in islice(leaves(sample, is_leaf), 64):
            if isinstance(leaf, (list, np.ndarray, Tensor)) and not getattr(leaf, "is_nested", 0):
                shape = (len(leaf),) if isinstance(leaf, list) else tuple(leaf.shape)
                shapes.setdefault(place, []).append(shape)
    found = {}
    for place, each in shapes.items():
        if len(each) == len(samples) and len(set(map(len, each))) == 1 < len(set(each)):
            sizes = torch.tensor(each, device="cpu")
            found[".".join(place)] = sizes[:, (sizes != sizes[0]).any(0)].prod(1)
    return found


def has_rows_of(rows: Tensor, batch: Any) -> bool:
    """Return whether a matrix equals a tensor of a batch, up to ignored labels and a shift by one position.

    Example:
        >>> has_rows_of(torch.tensor([[2, -100], [4, -100]]), [torch.tensor([[1, 2], [3, 4]])])
        True
    """
    for tensor in tensors_in(batch).values():
        is_dense = tensor.layout == torch.strided and not tensor.is_nested
        if is_dense and tensor.ndim > 1 and len(tensor) == len(rows):
            for shifted in (tensor.flatten(1), tensor.flatten(1)[:, 1:]):
                num = min(shifted.shape[1], rows.shape[1])
                own, other = rows[:, :num], shifted[:, :num].to(rows.device)
                if (
                    num >= max(1, rows.shape[1] - 1)
                    and ((own == other) | (own == IGNORE_INDEX)).all()
                ):
                    return True
    return False
