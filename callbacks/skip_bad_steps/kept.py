"""What is kept until a step is known to be good: the buffers from before it, and its batches."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.batches import clone_batch, map_leaves, tensors_in
from lightning_sgd._tensors.devices import foreach_copy_
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.functional.distributed.buffer_rounds import STATISTICS

MAX_BUFFER_BYTES = 2**24
"""Of the buffers outside of normalization layers, the smallest are copied up to this total."""
MAX_BATCH_BYTES = 2**28
"""Of the accumulated batches of a step, the last ones are kept up to about this total."""


class _Place(NamedTuple):
    """A buffer, which its layer may replace by another tensor."""

    layer: nn.Module
    name: str
    is_statistic: bool

    @property
    def values(self) -> Tensor | None:
        """Its present values; ``None`` if it has none that can be copied."""
        buffer = getattr(self.layer, self.name, None)
        if not isinstance(buffer, Tensor) or is_lazy(buffer) or buffer.layout != torch.strided:
            return None
        # Not `detach`: a graph that is still to be used would notice the edit.
        return local_part(buffer.data)


class KeptBuffers:
    """Copies of the running statistics, and of other small buffers that a NaN could ruin, such as a codebook."""

    def __init__(self, module: nn.Module) -> None:
        self._places = _choose_places(module)
        self._copies: dict[_Place, Tensor] = {}
        self._lazy_norms = [each for each in module.modules() if isinstance(each, _NormBase)]

    def keep(self) -> None:
        """Copy the present values."""
        self._lazy_norms = [each for each in self._lazy_norms if any(map(is_lazy, each.buffers()))]
        present = {place: x for place in self._places if (x := place.values) is not None}
        if present.keys() == self._copies.keys() and all(
            _are_alike(values, self._copies[place]) for place, values in present.items()
        ):
            foreach_copy_(list(self._copies.values()), list(present.values()))
        else:
            self._copies = {place: values.clone() for place, values in present.items()}

    def restore(self) -> None:
        """Restore the statistics, and those other buffers that are no longer finite."""
        for layer in self._lazy_norms:  # which had no statistics to copy
            if not any(map(is_lazy, layer.buffers())):
                layer.reset_running_stats()
        for place, copy in self._copies.items():
            values = place.values
            if values is None or not _are_alike(values, copy):
                continue
            if place.is_statistic or (copy.isfinite() & ~values.isfinite()).any():
                values.copy_(copy)


def _choose_places(module: nn.Module) -> list[_Place]:
    statistics = []
    sizes = {}
    for layer in module.modules():
        names = [name for name, _ in layer.named_buffers(recurse=False)]
        is_norm = any(name.endswith(STATISTICS) for name in names)
        for name in names:
            place = _Place(layer, name, is_norm)
            if is_norm:
                statistics.append(place)
            elif (values := place.values) is not None and _may_become_nan(values):
                sizes[place] = values.nbytes
    others = sorted(sizes, key=sizes.__getitem__)
    num_bytes = sum(sizes.values())
    while num_bytes > MAX_BUFFER_BYTES:
        num_bytes -= sizes[others.pop()]
    return statistics + others


def _may_become_nan(values: Tensor) -> bool:
    # Floats of one byte hold quantized weights, and an expanded tensor cannot be written.
    return values.is_floating_point() and values.itemsize > 1 and 0 not in values.stride()


def _are_alike(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)


class KeptBatches:
    """The batches of the present step, as they were before ``training_step`` could edit them.

    Args:
        example: A batch whose size stands for all. If it exceeds the limit, the last batch is kept without a copy.
    """

    def __init__(self, example: Any) -> None:
        num_bytes = sum(x.numel() * x.itemsize for x in tensors_in(example).values())
        self._copies = num_bytes <= MAX_BATCH_BYTES
        capacity = max(MAX_BATCH_BYTES // max(num_bytes, 1), 1)
        self._batches: deque[tuple[int, Any]] = deque(maxlen=capacity)

    def __len__(self) -> int:
        return len(self._batches)

    def add(self, batch: Any, batch_idx: int) -> None:
        """Keep a batch, in place of the first one if there is no room."""
        self._batches.append((batch_idx, clone_batch(batch) if self._copies else batch))

    def clear(self) -> None:
        """Free the batches."""
        self._batches.clear()

    def on_cpu(self) -> dict[int, Any]:
        """Return the batches by their index in the epoch."""
        return {index: map_leaves(_to_cpu, batch) for index, batch in self._batches}


def _to_cpu(leaf: Any) -> Any:
    return leaf.cpu() if hasattr(type(leaf), "cpu") else leaf
