"""Recognize the weights that an average belongs to, without keeping a copy of them.

By value, because version counters and hooks do not survive ``fork`` or ``spawn``; and not by checksum, which a cast
would change.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import starmap

import torch
from torch import Tensor, nn

from lightning_sgd._tensors.devices import chunks, sample_about
from lightning_sgd._tensors.shards import full_tensor, is_sharded
from lightning_sgd.functional.distributed.flat_buffers import real

NUM_SAMPLES = 256
"""Elements that are compared per tensor."""

_CASTS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)


def sample_weights(tensors: Mapping[str, Tensor], names: Iterable[str]) -> dict[str, Tensor]:
    """Copy evenly spaced elements of the named tensors to the CPU; a collective if they are sharded."""
    return {name: _sample(tensors[name]) for name in names}


def has_weights(tensors: Mapping[str, Tensor], samples: Mapping[str, Tensor]) -> bool:
    """Return whether the tensors still hold the samples, exactly or rounded by a cast."""
    return all(_is_cast_of(_sample(tensors[name]), old) for name, old in samples.items())


def has_all_values(tensors: Mapping[str, Tensor], values: Mapping[str, Tensor]) -> bool:
    """Compare every element, as :func:`has_weights` does some; a collective if the tensors are sharded."""
    pairs = ((full_tensor(tensors[name].detach()), full_tensor(x)) for name, x in values.items())
    return values.keys() <= tensors.keys() and all(starmap(_has_all, pairs))


def _has_all(tensor: Tensor, value: Tensor) -> bool:
    # Piecewise, and in float64 only on the CPU: this runs while the optimizer's state is still on the device.
    return tensor.shape == value.shape and all(
        new.equal(old.to(new)) or _is_cast_of(new.cpu(), old.cpu())
        for new, old in chunks(real(tensor), real(value))
    )


def comparable_names(module: nn.Module) -> list[str]:
    """Name the parameters that can be sampled, which lazy, offloaded and quantized ones cannot."""
    plain = (
        (k, x) for k, x in module.named_parameters() if type(x) is nn.Parameter or is_sharded(x)
    )
    return [name for name, x in plain if real(x).dtype in _CASTS and not x.is_meta]


def _sample(tensor: Tensor) -> Tensor:
    return sample_about(real(full_tensor(tensor.detach())), NUM_SAMPLES).to("cpu", copy=True)


def _is_cast_of(new: Tensor, old: Tensor) -> bool:
    return new.shape == old.shape and any(
        new.allclose(old.to(dtype).to(new.dtype), rtol=0, atol=0, equal_nan=True)
        for dtype in _CASTS
    )
