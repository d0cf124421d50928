"""Per-example gradients of a block of a layer's weight, from the layer's input and the gradient of its output.

The gradient of a linear or convolutional layer is a sum over examples and positions of outer products of the two.
Leaving out the sum over examples costs as much as the block's share of the weight's gradient.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from lightning_sgd.functional.layers import is_linear, is_transposed_linear
from lightning_sgd.functional.precision import accumulation_dtype

SIDE = 64
"""Features on each side of a square block. A thin matrix gets a longer block of the same area."""
CONVOLUTION_SIDE = 12
"""The same for the channels of a convolution."""
MAX_GROUPS = 16
"""Examples are summed in at most so many groups, which bounds the memory and loses little precision."""


def is_supported(layer: nn.Module) -> bool:
    """Return whether :class:`Block` applies to this kind of layer."""
    is_convolution = isinstance(layer, (nn.Conv1d, nn.Conv2d, nn.Conv3d)) and layer.groups == 1
    return is_convolution or is_linear(layer)


def num_groups(batch_size: int) -> int:
    """Return into how many equal groups a batch is divided.

    Example:
        >>> num_groups(8), num_groups(100), num_groups(17)
        (8, 10, 17)
    """
    return next((num for num in range(MAX_GROUPS, 3, -1) if batch_size % num == 0), batch_size)


@dataclass(frozen=True)
class Block:
    """One of the tiles of a layer's weight.

    Attributes:
        layer: A layer that :func:`is_supported`.
        outputs: Output features or channels of the tile.
        inputs: Its input features or channels.
        num_tiles: Number of tiles along the outputs and along the inputs.
    """

    layer: nn.Module
    outputs: slice
    inputs: slice
    num_tiles: tuple[int, int]

    @staticmethod
    def of(layer: nn.Module, shape: torch.Size, draw: int) -> Block:
        """Choose a tile of a weight of this shape; all are equally likely if ``draw`` is a large random integer."""
        rows, columns = shape[::-1] if is_transposed_linear(layer) else shape[:2]
        side = SIDE if is_linear(layer) else CONVOLUTION_SIDE
        down = math.ceil(rows / max(side, side**2 // columns))
        across = math.ceil(columns / max(side, side**2 // rows))
        i, j = divmod(draw % (down * across), across)
        outputs = slice(i * rows // down, (i + 1) * rows // down)
        inputs = slice(j * columns // across, (j + 1) * columns // across)
        return Block(layer, outputs, inputs, (down, across))

    def select(self, gradient: Tensor) -> Tensor:
        """Return the tile's entries of a gradient of the weight or the bias, flattened as per-example gradients are."""
        if gradient.ndim == 1:
            return gradient[self.outputs]
        matrix = gradient.mT if is_transposed_linear(self.layer) else gradient
        return matrix[self.outputs, self.inputs].flatten()

    def keep(self, inputs: Tensor) -> Tensor:
        """Copy the tile's part of the layer's input."""
        part = inputs[..., self.inputs] if is_linear(self.layer) else inputs[:, self.inputs]
        return part.detach().to(accumulation_dtype(part.dtype), copy=True)

    def gradients(
        self, kept: Tensor, output_gradient: Tensor, groups: int
    ) -> tuple[Tensor, Tensor]:
        """Return what each group of examples adds to the gradients of weight and bias, one row per group.

        Args:
            kept: Result of :meth:`keep`.
            output_gradient: Gradient of the layer's output.
            groups: A divisor of the number of examples, which the first dimension counts.
        """
        if is_linear(self.layer):
            errors = output_gradient[..., self.outputs]
            width = kept.shape[-1]
        else:
            errors = output_gradient[:, self.outputs].movedim(1, -1)
            kept = _patches(self.layer, kept)
            width = math.prod(kept.shape[errors.ndim - 1 :])
        errors = errors.detach().reshape(groups, -1, errors.shape[-1]).to(kept.dtype)
        with torch.autocast(kept.device.type, enabled=False):
            return (errors.mT @ kept.reshape(groups, -1, width)).flatten(1), errors.sum(1)


def _patches(layer: nn.Module, inputs: Tensor) -> Tensor:
    """Return a convolution's receptive fields, shape (examples, *positions, channels, *kernel)."""
    assert isinstance(layer, (nn.Conv1d, nn.Conv2d, nn.Conv3d))
    mode = "constant" if layer.padding_mode == "zeros" else layer.padding_mode
    patches = pad(inputs, layer._reversed_padding_repeated_twice, mode)
    geometry = zip(layer.kernel_size, layer.stride, layer.dilation, strict=True)
    for dim, (size, stride, dilation) in enumerate(geometry, start=2):
        patches = patches.unfold(dim, dilation * (size - 1) + 1, stride)[..., ::dilation]
    return patches.movedim(1, inputs.ndim - 1)
