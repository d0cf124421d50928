r"""Blockwise quantization into bytes, with error feedback.

``int8`` and ``int4`` scale each block of 256 numbers by its largest magnitude m and round to the nearest of the levels
:math:`-L, \dots, L`, with L = 127 or 7. The error of an element is at most m / 2L. A packed block holds the levels, two
per byte for ``int4``, followed by the scale m / L in float32. A block with a non-finite number decodes to non-finite
numbers.

Error feedback adds what rounding lost to the next input, so that the sum of all outputs stays within one rounding error
of the sum of all inputs.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks

Compression: TypeAlias = Literal["bf16", "int8", "int4"]

BLOCK = 256
"""Numbers that share a scale."""

BLOCK_BYTES = {"bf16": 2 * BLOCK, "int8": BLOCK + 4, "int4": BLOCK // 2 + 4}
"""Size of a packed block."""

_LEVELS = {"int8": 127, "int4": 7}


def pack_blocks(blocks: Tensor, compression: Compression) -> Tensor:
    """Quantize a tensor of shape (m, 256) into bytes of shape (m, ``BLOCK_BYTES[compression]``).

    Example:
        >>> blocks = torch.tensor([7.0, -2.2, 0.4, 3.6]).repeat(1, 64)
        >>> unpack_blocks(pack_blocks(blocks, "int4"), "int4")[0, :4]
        tensor([ 7., -2.,  0.,  4.])
    """
    if compression == "bf16":
        return blocks.to(torch.bfloat16).view(torch.uint8)
    most = _LEVELS[compression]
    scales = (blocks.abs().amax(dim=1, keepdim=True) / most).float()
    levels = (blocks / scales).nan_to_num_().round_().clamp_(-most, most).add_(most).to(torch.uint8)
    if compression == "int4":
        levels = levels[:, : BLOCK // 2] * 16 + levels[:, BLOCK // 2 :]
    return torch.cat([levels, scales.view(torch.uint8)], dim=1)


def unpack_blocks(packed: Tensor, compression: Compression) -> Tensor:
    """Return the float32 numbers, of shape (…, 256), that :func:`pack_blocks` has stored."""
    if compression == "bf16":
        return packed.view(torch.bfloat16).float()
    levels, scales = packed[..., :-4], packed[..., -4:].contiguous().view(torch.float32)
    if compression == "int4":
        levels = torch.cat([levels >> 4, levels & 15], dim=-1)
    return levels.float().sub_(_LEVELS[compression]).mul_(scales)


def pack_with_feedback_(residual: Tensor, compression: Compression) -> Tensor:
    """Pack a tensor of shape (m, 256), and leave the rounding error in it.

    Example:
        >>> residual = torch.tensor([7.0, -2.25]).repeat(1, 128)
        >>> _ = pack_with_feedback_(residual, "int4")
        >>> residual[0, :2]
        tensor([ 0.0000, -0.2500])
    """
    packed = residual.new_empty(len(residual), BLOCK_BYTES[compression], dtype=torch.uint8)
    for blocks, out in chunks(residual, packed):
        out.copy_(pack_blocks(blocks, compression))
        blocks.sub_(unpack_blocks(out, compression))
    return packed


def add_unpacked_(
    total: Tensor, packed: Tensor, compression: Compression, factor: float = 1.0
) -> None:
    """Add a multiple of packed blocks to a tensor of shape (m, 256)."""
    for blocks, part in chunks(total, packed):
        blocks.add_(unpack_blocks(part, compression), alpha=factor)


def _unpack_into_(values: Tensor, packed: Tensor, compression: Compression) -> None:
    """Overwrite a vector with packed blocks; those beyond its end are padding."""
    num_whole, rest = divmod(len(values), BLOCK)
    whole, last = values.zero_().split([num_whole * BLOCK, rest])
    add_unpacked_(whole.view(num_whole, BLOCK), packed[:num_whole], compression)
    if rest:
        last.add_(unpack_blocks(packed[num_whole:][:1], compression)[0, :rest])
