"""Find the layers whose input features can be read, and the dimension of the samples in that input."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.conv import _ConvNd
from torch.nn.parameter import is_lazy

from lightning_sgd.functional.layers import is_linear, is_transposed_linear, plain_name
from lightning_sgd.functional.spectra.weight_matrices import LoRAUpdate, WeightMatrix

DTYPES = torch.float16, torch.bfloat16, torch.float32, torch.float64
FORGOTTEN = 1e-4
"""The weight of the initial value in a running statistic from which on it no longer matters."""


class Layer(NamedTuple):
    """A module whose first argument has ``width`` units in dimension ``dim``; a width of 0 means that it is unknown."""

    module: nn.Module
    dim: int
    width: int

    def can_read(self, x: Tensor) -> bool:
        """Return whether a tensor is a dense, local input of this layer's shape."""
        return is_readable(x) and x.ndim >= -self.dim and x.shape[self.dim] == self.width

    def units_last(self, x: Tensor) -> Tensor:
        """Return a detached view of an input or output, with the units last and at least one dimension before them."""
        features: Tensor = torch.atleast_2d(x.detach().movedim(self.dim, -1))
        return features

    def sample_dim(self, x: Tensor, batch_size: int | None) -> int | None:
        """Return the dimension of the samples in an input whose units come last; ``None`` if it is ambiguous."""
        if batch_size in (None, 1):
            return None
        sizes = x.shape[:-1]
        if self.dim < -1:  # a convolution, whose spatial dimensions come after the samples
            sizes = x.shape[: self.dim]
        matches = [dim for dim, size in enumerate(sizes) if size == batch_size]
        return matches[0] if len(matches) == 1 else None


def is_readable(x: Tensor) -> bool:
    """Return whether a tensor holds floating-point numbers, and is dense and local."""
    if type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return False
    if x.layout != torch.strided or x.is_nested or x.is_meta or x.dtype not in DTYPES:
        return False
    return x.numel() > 0


def named_modules(root: nn.Module) -> dict[str, nn.Module]:
    """Return all modules by their paths, and the root by the name of its class."""
    # A compiled module has the name of the one that it wraps, and only it can be observed.
    modules: dict[str, nn.Module] = {}
    for path, module in root.named_modules():
        name = plain_name(f"{path}.").removesuffix(".")
        modules.setdefault(name or type(root).__name__, module)
    return modules


def layers_of_matrices(matrices: Sequence[WeightMatrix]) -> dict[str, Layer]:
    """Return the layer of each matrix, under the name of its first one."""
    by_module: dict[nn.Module, tuple[str, Layer]] = {}
    for matrix in matrices:
        layer = _layer_of_matrix(matrix)
        by_module.setdefault(layer.module, (matrix.name, layer))
    return dict(by_module.values())


def trainable_layers(root: nn.Module, named: Mapping[str, Layer]) -> dict[str, Layer]:
    """Return all layers that have trainable parameters, however narrow; those in ``named`` keep their names."""
    layers = dict(named)
    covered = {part for layer in named.values() for part in layer.module.modules()}
    for path, module in root.named_modules():
        if module not in covered and (layer := _layer_of(module)).width:
            layers[plain_name(f"{path}.weight")] = layer
    return {name: layer for name, layer in layers.items() if _is_trainable(layer.module)}


def steps_until_settled(root: nn.Module) -> float | None:
    """Return the steps after which all running statistics have forgotten their start; ``None`` if there are none."""
    momenta = [
        layer.momentum
        for layer in root.modules()
        if isinstance(layer, _NormBase) and layer.track_running_stats
    ]
    if not momenta:
        return None
    # Without a momentum, they are plain means, and with one of zero they never change.
    momentum = min(filter(None, momenta), default=1.0)
    return math.log(FORGOTTEN) / math.log1p(-momentum) if momentum < 1 else 0.0


def _is_trainable(module: nn.Module) -> bool:
    return any(param.requires_grad and not is_lazy(param) for param in module.parameters())


def _layer_of_matrix(matrix: WeightMatrix) -> Layer:
    module = matrix.module
    if isinstance(matrix, LoRAUpdate) and matrix.factors.layer:
        # A parametrization is called with the weight, and its layer with the features.
        path, is_parametrization, _ = f".{matrix.factors.layer}".partition(".parametrizations.")
        module = module.get_submodule(path.removeprefix("."))
        if is_parametrization:
            return _layer_of(module)
        for part in (module, *module.children()):
            if isinstance(part, _ConvNd):
                return _layer_of(part)._replace(module=module)
    elif not is_linear(module):
        return _layer_of(module)
    return Layer(module, -1, matrix.shape[1])


def _layer_of(module: nn.Module) -> Layer:
    if isinstance(module, _ConvNd):
        return Layer(module, -1 - len(module.kernel_size), module.in_channels)
    if isinstance(module, (nn.RNNBase, nn.RNNCellBase)):
        return Layer(module, -1, module.input_size)
    if isinstance(module, nn.MultiheadAttention):
        return Layer(module, -1, module.embed_dim)
    if isinstance(module, nn.Linear):
        return Layer(module, -1, module.in_features)
    if is_transposed_linear(module):
        return Layer(module, -1, getattr(module, "nx", 0))
    return Layer(module, -1, 0)
