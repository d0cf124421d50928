"""The weights that the layers of a saved model apply, rebuilt from the parts that its state dict holds."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd.functional.precision import accumulation_dtype
from lightning_sgd.functional.spectra.lora import FACTOR
from lightning_sgd.functional.spectra.quantization import (
    SCALE,
    dequantize,
    is_quantized,
    is_weight_scale,
)

_PARAMETRIZED = re.compile(r"((?:.*\.)?)parametrizations\.([^.]+)\.(original\w*|\d+\..+)")
_MASK = re.compile(r"(^|[._])mask$")
_QUANTIZED = re.compile(r"(weight(_orig|_packed|\._data)?|\.original|_blocks|\._packed_params)$")


class Weight(NamedTuple):
    """A tensor that is computed when it is read, so that a large model is never in memory as a whole.

    Attributes:
        shape: Its shape.
        position: Index of its first part in the state dict.
        addresses: Where its parts were in memory; tied weights have the same.
        read: Computes it.
    """

    shape: torch.Size
    position: int
    addresses: tuple[int, ...]
    read: Callable[[], Tensor]


class AppliedWeights:
    """The weights of a state dict, under the names of the layers' attributes.

    Attributes:
        weights: Those with two or more dimensions, in the order of the file.
        quantized: Names of those that a cast does not restore.
        parametrized: Names of those that only the model's code can compute.
        unsupported: Names of those that are sparse, complex or without data.
        masked: Names of those in ``weights`` beside which the model's own code keeps a mask of their shape.
    """

    def __init__(self, stored: Mapping[Any, Any]) -> None:
        self.weights: dict[str, Weight] = {}
        self.quantized: list[str] = []
        self.parametrized: list[str] = []
        self.unsupported: list[str] = []
        self._stored = stored
        self._scales: dict[str, dict[str, Any]] = defaultdict(dict)
        for key in stored:
            layer, _, name = str(key).rpartition(".")
            if is_weight_scale(name) and _is_dense(stored[key]):
                self._scales[layer][name] = key
        for position, key in enumerate(stored):
            self._add_stored(key, position, stored[key])
        # Pruning first: it may have been applied to a part of a normalized weight.
        self._add_hooked(_pruned, "_orig", "_mask")
        self._add_hooked(_spectrally_normalized, "_orig", "_u", "_v")
        self._add_hooked(_weight_normalized, "_v", "_g")
        self._add_parametrized(getattr(stored, "_metadata", None))
        ordered = sorted(self.weights.items(), key=lambda item: item[1].position)
        matrices = {name: weight for name, weight in ordered if len(weight.shape) >= 2}
        self.weights = {name: each for name, each in matrices.items() if not _is_auxiliary(name)}
        masks = {(x.rpartition(".")[0], matrices[x].shape) for x in matrices if _MASK.search(x)}
        self.masked = [
            name for name, x in self.weights.items() if (name.rpartition(".")[0], x.shape) in masks
        ]

    def _add_stored(self, key: Any, position: int, value: object) -> None:
        name = str(key)
        if not isinstance(value, Tensor) or value.is_quantized:
            # torch's quantized layers store a quantized tensor, or a tuple of one and a bias.
            if isinstance(value, (tuple, Tensor)) and _QUANTIZED.search(name):
                self.quantized.append(name)
            return
        is_matrix = value.ndim >= 2 and not _is_auxiliary(name)
        if not _is_dense(value) or value.is_complex():
            if is_matrix:
                self.unsupported.append(name)
            return
        read = partial(self._read, key)
        try:
            self.weights[name] = Weight(read().shape, position, (value.data_ptr(),), read)
        except ValueError:
            if _QUANTIZED.search(name) or (is_matrix and value.is_floating_point()):
                self.quantized.append(name)

    def _read(self, key: Any) -> Tensor:
        tensor: Tensor = self._stored[key].detach()
        if _MASK.search(str(key)) or not is_quantized(tensor):  # a mask may be boolean
            return tensor
        scales = self._scales[str(key).rpartition(".")[0]]
        return dequantize(tensor, {name: self._stored[each] for name, each in scales.items()})

    def _add_hooked(self, rebuild: Callable[..., Weight | None], *suffixes: str) -> None:
        """Replace the parts that a forward pre-hook of ``torch.nn.utils`` combines."""
        for name in [each.removesuffix(suffixes[0]) for each in self.weights]:
            parts = [self.weights.get(name + suffix) for suffix in suffixes]
            if all(parts) and (weight := rebuild(*parts)):
                for suffix in suffixes:
                    del self.weights[name + suffix]
                self.weights[name] = weight

    def _add_parametrized(self, metadata: object) -> None:
        """Replace the parts below ``parametrizations``; ``metadata`` also names the modules that have no state."""
        groups: dict[tuple[str, str], dict[str, Weight]] = defaultdict(dict)
        for name, weight in self.weights.items():
            if match := _PARAMETRIZED.fullmatch(name):
                groups[match[1], match[2]][match[3]] = weight
        for (layer, attribute), parts in groups.items():
            prefix = f"{layer}parametrizations.{attribute}."
            if any(map(FACTOR.search, parts)):  # a base weight and its adapter, as in peft
                continue
            has_matrix = any(len(part.shape) >= 2 for part in parts.values())
            for part in parts:
                del self.weights[prefix + part]
            rebuilt, length = _rebuild_chain(parts)
            if rebuilt and not (isinstance(metadata, Mapping) and f"{prefix}{length}" in metadata):
                self.weights[layer + attribute] = rebuilt
            elif has_matrix or attribute == "weight":
                self.parametrized.append(layer + attribute)


def _rebuild_chain(parts: dict[str, Weight]) -> tuple[Weight | None, int]:
    """Return the result of weight norm, spectral norm or both, and their number; ``None`` for any other parts."""
    weight = parts.pop("original", None)
    length = 0
    if parts.keys() >= {"original0", "original1"}:
        weight = _weight_normalized(parts.pop("original1"), parts.pop("original0"))
        length = 1
    vectors = [parts.pop(f"{length}.{name}", None) for name in ("_u", "_v")]
    if weight and vectors[0] and vectors[1]:
        weight = _spectrally_normalized(weight, vectors[0], vectors[1])
        length += 1
    return (weight if length and not parts else None), length


def _computed(function: Callable[..., Tensor], *parts: Weight) -> Weight:
    def read() -> Tensor:
        tensors = [part.read() for part in parts]
        return function(*(each.to(accumulation_dtype(tensors[0].dtype)) for each in tensors))

    addresses = tuple(address for part in parts for address in part.addresses)
    return Weight(parts[0].shape, min(part.position for part in parts), addresses, read)


def _pruned(original: Weight, mask: Weight) -> Weight | None:
    return _computed(torch.mul, original, mask) if original.shape == mask.shape else None


def _weight_normalized(direction: Weight, magnitude: Weight) -> Weight | None:
    """The norm is over the dimensions in which the magnitudes have size 1."""
    shape = direction.shape
    sizes = magnitude.shape or [1] * len(direction.shape)
    dims = [dim for dim, size in enumerate(sizes) if size == 1]
    fits = len(sizes) == len(shape) and all(a in (1, b) for a, b in zip(sizes, shape, strict=True))
    if not (fits and len(dims) >= max(1, len(shape) - 1)):
        return None
    norm = partial(torch.linalg.vector_norm, dim=dims, keepdim=True)
    return _computed(lambda v, g: v * (g / norm(v)), direction, magnitude)


def _spectrally_normalized(original: Weight, u: Weight, v: Weight) -> Weight | None:
    """The output dimension is not stored: it is the one along which the stored vectors give the largest norm."""
    fits = len(u.shape) == len(v.shape) == 1 and u.shape[0] * v.shape[0] == original.shape.numel()
    dims = [dim for dim, size in enumerate(original.shape) if (size,) == u.shape]

    def divide(weight: Tensor, u: Tensor, v: Tensor) -> Tensor:
        return weight / max(
            (u @ weight.movedim(dim, 0).reshape(len(u), len(v)) @ v for dim in dims), key=abs
        )

    return _computed(divide, original, u, v) if fits and dims else None


def _is_auxiliary(name: str) -> bool:
    return bool(_MASK.search(name) or SCALE.search(name.rpartition(".")[2]))


def _is_dense(value: object) -> bool:
    """Return whether every element has memory of its own: a hostile file may name more than a machine has."""
    if not isinstance(value, Tensor) or value.is_quantized or value.is_nested:
        return False
    is_plain = value.layout == torch.strided and value.device.type == "cpu"
    return is_plain and value.numel() * value.element_size() <= value.untyped_storage().nbytes()
