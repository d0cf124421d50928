"""Per-example gradients of a random block of any supported layer's parameters.

A block has all rows and few columns of a weight, so that little of the layer's input is kept for the backward pass.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from lightning_sgd.functional.layers import is_transposed_linear
from lightning_sgd.functional.noise.example_gradients import MAX_GROUPS, Block, is_supported
from lightning_sgd.functional.precision import accumulation_dtype

_AREA = 4096
"""Entries of a block."""
_MAX_ROWS = 2**16
"""Rows of a block."""
_MAX_KEPT = 16
"""Features that are kept of an activation."""


def random_block(layer: nn.Module, groups: int, draw: int) -> Block | None:
    """Choose a block, the same for layers that share a weight; ``None`` if the layer is not supported."""
    # Not `layer.weight`, which a parametrization computes, possibly with side effects.
    weight = layer._parameters.get("weight")
    if weight is None or not weight.is_floating_point() or not weight.numel():
        return None
    if weight.ndim == 1:
        down = math.ceil(len(weight) / _MAX_KEPT)
        return AffineBlock(layer, slice(draw % down, None, down), slice(None), (down, 1))
    if not is_supported(layer) and not isinstance(layer, nn.Embedding):
        return None
    rows, columns, *kernel = weight.shape[::-1] if is_transposed_linear(layer) else weight.shape
    area = _AREA * MAX_GROUPS // max(groups, MAX_GROUPS)
    width = min(max(area // (rows * math.prod(kernel)), 1), _MAX_KEPT)
    down, across = math.ceil(rows / _MAX_ROWS), math.ceil(columns / width)
    i, j = divmod(draw % (down * across), across)
    kind = _LookupBlock if isinstance(layer, nn.Embedding) else Block
    return kind(layer, slice(i, None, down), slice(j, None, across), (down, across))


class AffineBlock(Block):
    """Channels of a normalization layer, whose output is assumed to be ``weight * x + bias``."""

    def keep(self, inputs: Tensor) -> Tensor:
        """Recover ``x`` from the layer's *output*."""
        weight, bias = (self.layer._parameters.get(key) for key in ("weight", "bias"))
        assert weight is not None
        shifted = self._channels(inputs) - (0 if bias is None else bias.detach()[self.outputs])
        return (shifted / weight.detach()[self.outputs]).nan_to_num(0.0, 0.0, 0.0)

    def gradients(
        self, kept: Tensor, output_gradient: Tensor, groups: int
    ) -> tuple[Tensor, Tensor]:
        """Return what each group of examples adds to the gradients of weight and bias."""
        errors = self._channels(output_gradient)
        shape = (groups, -1, kept.shape[-1])
        return (errors * kept).reshape(shape).sum(1), errors.reshape(shape).sum(1)

    def fits(self, output: Tensor) -> bool:
        """Return whether an output has the channels where they are expected."""
        weight: Any = self.layer._parameters["weight"]
        return output.shape[self._dim] == len(weight)

    @property
    def _dim(self) -> int:
        return 1 if isinstance(self.layer, (nn.GroupNorm, _NormBase)) else -1

    def _channels(self, tensor: Tensor) -> Tensor:
        part = tensor.detach().movedim(self._dim, -1)[..., self.outputs]
        return part.to(accumulation_dtype(part.dtype))


class _LookupBlock(Block):
    def select(self, gradient: Tensor) -> Tensor:
        if not gradient.is_sparse:
            return super().select(gradient)
        return self.gradients(gradient._indices(), gradient._values(), 1)[0][0]

    def keep(self, inputs: Tensor) -> Tensor:
        return inputs.clone()

    def gradients(
        self, kept: Tensor, output_gradient: Tensor, groups: int
    ) -> tuple[Tensor, Tensor]:
        assert isinstance(self.layer, nn.Embedding)
        rows = range(self.layer.num_embeddings)[self.outputs]
        indices = kept.reshape(groups, -1, 1)
        errors = output_gradient[..., self.inputs]
        errors = errors.reshape(groups, -1, errors.shape[-1]).to(accumulation_dtype(errors.dtype))
        padding = -1 if self.layer.padding_idx is None else self.layer.padding_idx
        errors = errors * ((indices % rows.step == rows.start) & (indices != padding))
        places = (indices.long() // rows.step).clamp(max=len(rows) - 1).expand_as(errors)
        table = errors.new_zeros(groups, len(rows), errors.shape[-1])
        return table.scatter_add_(1, places, errors).flatten(1), torch.empty(0)
