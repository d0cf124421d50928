r"""Blockwise quantization into bytes, with error feedback.

``int8`` and ``int4`` scale each block of 256 numbers by its largest magnitude m and round to the nearest of the levels
:math:`-L, \dots, L`, with L = 127 or 7. The error of an element is at most m / 2L. A packed block holds the levels, two
per byte for ``int4``, followed by the scale m / L in float32. A block with a non-finite number decodes to non-finite
numbers.

Error feedback adds what rounding lost to the next input, so that the sum of all outputs stays within one rounding error
of the sum of all inputs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import subtract
from lightning_sgd.functional.precision import accumulation_dtype

BLOCK = 256
"""Numbers that share a scale."""

_SMALLEST_SCALE = 1e-30
"""Keeps the feedback of unused weights from shrinking to subnormal numbers, which are slow."""


class WireFormat(ABC):
    """How blocks of shape (m, 256) are stored in bytes of shape (m, ``block_bytes``).

    A subclass implements the abstract methods on one chunk, and has an entry in ``FORMATS``.
    """

    block_bytes: int

    @abstractmethod
    def encode_(self, blocks: Tensor, out: Tensor) -> None:
        """Write the bytes of blocks, and leave the rounding error in the blocks."""

    @abstractmethod
    def decode(self, packed: Tensor) -> Tensor:
        """Return the stored numbers, in at most 32 bits and bitwise identical on any hardware."""

    @abstractmethod
    def probe(self, packed: Tensor) -> Tensor:
        """Return a scalar that is finite only if all stored numbers are, without decoding them."""

    def accumulate_(self, total: Tensor, packed: Tensor, factor: float) -> None:
        """Add a multiple of the stored numbers to blocks."""
        total.add_(self.decode(packed), alpha=factor)

    def pack_(self, residual: Tensor) -> Tensor:
        """Encode any number of blocks, and return their bytes."""
        packed = residual.new_empty(len(residual), self.block_bytes, dtype=torch.uint8)
        for blocks, out in chunks(residual, packed):
            self.encode_(blocks, out)
        return packed

    def pack_mean_(self, residual: Tensor, rows: Tensor) -> Tensor:
        """Add the mean of packed rows, of shape (n, m, ``block_bytes``), to blocks, and :meth:`pack_` those."""
        packed = torch.empty_like(rows[0])
        for blocks, out, *parts in chunks(residual, packed, *rows):
            for part in parts:
                self.accumulate_(blocks, part, 1 / len(parts))
            self.encode_(blocks, out)
        return packed

    def add(self, values: Tensor, packed: Tensor, out: Tensor) -> None:
        """Write the sum of a vector and the stored numbers to ``out``; those beyond its end are padding."""
        num_whole, rest = divmod(len(values), BLOCK)
        whole = (x[: num_whole * BLOCK].view(num_whole, BLOCK) for x in (values, out))
        # Not by `accumulate_`, whose fused multiply-add may round differently on other hardware.
        for blocks, into, part in chunks(*whole, packed[:num_whole]):
            torch.add(blocks, self.decode(part), out=into)
        if rest:
            torch.add(values[-rest:], self.decode(packed[num_whole])[:rest], out=out[-rest:])


class _BFloat16(WireFormat):
    block_bytes = 2 * BLOCK

    def encode_(self, blocks: Tensor, out: Tensor) -> None:
        blocks.sub_(self.decode(out).copy_(blocks))

    def decode(self, packed: Tensor) -> Tensor:
        return packed.view(torch.bfloat16)

    def probe(self, packed: Tensor) -> Tensor:
        return self.decode(packed).sum()


class _Int8(WireFormat):
    """Levels plus ``most``, followed by the scale."""

    block_bytes, most = BLOCK + 4, 127

    def encode_(self, blocks: Tensor, out: Tensor) -> None:
        if blocks.is_cpu:  # where the norm takes 12 times as long
            largest = blocks.abs().amax(dim=1, keepdim=True)
        else:
            largest = torch.linalg.vector_norm(blocks, torch.inf, dim=1, keepdim=True)
        scales = largest.to(accumulation_dtype(blocks.dtype)).div_(self.most).float()
        levels = (blocks / scales.clamp_(min=_SMALLEST_SCALE)).round_().to(torch.int8)
        _add_product_(blocks, levels, scales, -1)
        self._store(levels.view(torch.uint8), out[:, :-4])
        out[:, -4:].copy_(scales.view(torch.uint8))

    def decode(self, packed: Tensor) -> Tensor:
        return self._levels(packed[..., :-4]) * _scales(packed)

    def probe(self, packed: Tensor) -> Tensor:
        return _scales(packed).sum()

    def accumulate_(self, total: Tensor, packed: Tensor, factor: float) -> None:
        _add_product_(total, self._levels(packed[..., :-4]), _scales(packed), factor)

    def _store(self, levels: Tensor, codes: Tensor) -> None:
        torch.add(levels, self.most, out=codes)  # modulo 256, as all arithmetic on these bytes

    def _levels(self, codes: Tensor) -> Tensor:
        return (codes - self.most).view(torch.int8)


class _Int4(_Int8):
    """Element i shares a byte with element i + 128."""

    block_bytes, most = BLOCK // 2 + 4, 7

    def _store(self, levels: Tensor, codes: Tensor) -> None:
        high, low = levels.chunk(2, dim=-1)
        torch.add(low, high, alpha=16, out=codes).add_(17 * self.most)

    def _levels(self, codes: Tensor) -> Tensor:
        levels = codes.new_empty(*codes.shape[:-1], BLOCK)
        high, low = levels.chunk(2, dim=-1)
        torch.bitwise_right_shift(codes, 4, out=high)
        torch.bitwise_and(codes, 15, out=low)
        return levels.sub_(self.most).view(torch.int8)


def _scales(packed: Tensor) -> Tensor:
    # A clone is aligned for float32.
    return packed[..., -4:].clone(memory_format=torch.contiguous_format).view(torch.float32)


def _add_product_(total: Tensor, levels: Tensor, scales: Tensor, factor: float) -> None:
    if total.dtype == scales.dtype:
        total.addcmul_(levels, scales, value=factor)
    else:  # the stored numbers are products in float32
        total.add_(levels * scales, alpha=factor)


Compression: TypeAlias = Literal["bf16", "int8", "int4"]

FORMATS: Mapping[str, WireFormat] = {"bf16": _BFloat16(), "int8": _Int8(), "int4": _Int4()}
"""By value of ``compression``, most exact first."""

BLOCK_BYTES = {name: wire.block_bytes for name, wire in FORMATS.items()}
"""Size of a packed block."""


class ErrorFeedback:
    """One rank's side of an all-reduce of quantized displacements, with error feedback in both directions.

    Each rank packs its displacement in n rows. Rank i averages the i-th rows of all ranks in float32 or better, and
    packs the result. Every rank decodes the same bytes, so all agree bitwise.

    Attributes:
        residuals: Rounding errors by direction and index of the vector, such as ``sent 0``.
    """

    def __init__(self, wire: WireFormat) -> None:
        self.wire = wire
        self.residuals: dict[str, Tensor] = {}

    def pack(
        self, index: int, now: Tensor, origin: Tensor, length: int, n: int, *, is_finite: bool
    ) -> Tensor:
        """Return the displacement of a vector, padded to at least ``length``, as bytes of shape (n, m, …)."""
        per_rank = -(-length // (n * BLOCK))
        residual = self._residual(f"sent {index}", n * per_rank, now, now.dtype)
        for end, begin, error in chunks(now, origin, residual.view(-1)[: len(now)]):
            error.add_(subtract(end, begin, is_finite=is_finite))
        return self.wire.pack_(residual).view(n, per_rank, self.wire.block_bytes)

    def combine(self, index: int, dtype: torch.dtype, rows: Tensor) -> Tensor:
        """Return the packed mean of the rows that this rank has received."""
        residual = self._residual(f"returned {index}", rows.shape[1], rows, dtype)
        return self.wire.pack_mean_(residual, rows)

    def _residual(self, key: str, num_blocks: int, like: Tensor, dtype: torch.dtype) -> Tensor:
        residual = self.residuals.get(key)
        if residual is None or len(residual) != num_blocks:
            residual = like.new_zeros(num_blocks, BLOCK, dtype=dtype)
        self.residuals[key] = residual.to(like.device, dtype)  # checkpoints are loaded onto the CPU
        return self.residuals[key]


def pack_blocks(blocks: Tensor, compression: Compression) -> Tensor:
    """Quantize a tensor of shape (m, 256) into bytes of shape (m, ``BLOCK_BYTES[compression]``).

    Example:
        >>> blocks = torch.tensor([7.0, -2.2, 0.4, 3.6]).repeat(1, 64)
        >>> unpack_blocks(pack_blocks(blocks, "int4"), "int4")[0, :4]
        tensor([ 7., -2.,  0.,  4.])
    """
    return FORMATS[compression].pack_(blocks.detach().clone())


def unpack_blocks(packed: Tensor, compression: Compression) -> Tensor:
    """Return the float32 numbers, of shape (…, 256), that :func:`pack_blocks` has stored."""
    return FORMATS[compression].decode(packed).float()


def pack_with_feedback_(residual: Tensor, compression: Compression) -> Tensor:
    """Pack a tensor of shape (m, 256), and leave the rounding error in it.

    Example:
        >>> residual = torch.tensor([7.0, -2.25]).repeat(1, 128)
        >>> _ = pack_with_feedback_(residual, "int4")
        >>> residual[0, :2]
        tensor([ 0.0000, -0.2500])
    """
    return FORMATS[compression].pack_(residual)


def add_unpacked_(
    total: Tensor, packed: Tensor, compression: Compression, factor: float = 1.0
) -> None:
    """Add a multiple of packed blocks to a tensor of shape (m, 256)."""
    for blocks, part in chunks(total, packed):
        FORMATS[compression].accumulate_(blocks, part, factor)
