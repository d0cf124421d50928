r"""Blockwise quantization into bytes, with error feedback.

``int8`` and ``int4`` scale each block of 256 numbers by its largest magnitude m and round to the nearest of the levels
:math:`-L, \dots, L`, with L = 127 or 7. The error of an element is at most m / 2L. A packed block holds the levels, two
per byte for ``int4``, followed by the scale m / L in float32. A block with a non-finite number decodes to non-finite
numbers.

``int2`` and ``int1`` round to ±0.5 and ±1.5, or to ±1, times the block's root mean square, and store a bfloat16 scale.
These levels suit Gaussian numbers: a steady outlier would fall 10 to 15 rounds behind. Rounds therefore rotate each 64
numbers by a Hadamard matrix first, which spreads an outlier over all of them, and rotate the mean back.

Error feedback keeps what rounding lost, :math:`E \leftarrow E + d - Q(u)`, so that the sum of all outputs follows the
sum of all displacements d. It encodes :math:`u = d + E`. Local steps correct the same error, and with few bits the two
corrections together are unstable. Their rounds therefore encode :math:`u = d + E/8`, and store the unbiased scale
:math:`\|u\|^2 / \langle u, q \rangle` for the levels q, so that the stored error holds only noise.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from functools import cache, reduce
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors import devices
from lightning_sgd._tensors.devices import block_size, chunks, upload
from lightning_sgd.functional.distributed.block_layout import BLOCK, BlockLayout, Pieces
from lightning_sgd.functional.precision import accumulation_dtype

_DELAY = 8
"""The inverse of the fraction of the stored error that a round of few bits feeds back."""

_SMALLEST_SCALE = 1e-30
"""Keeps the feedback of unused weights from shrinking to subnormal numbers, which are slow."""

_SMALLEST_RMS = 1e-15
"""The same for formats that square the numbers."""

_GROUP = 64
"""Numbers that are rotated together; a whole block would take four times the arithmetic."""


class WireFormat(ABC):
    """How blocks of shape (m, 256) are stored in bytes of shape (m, ``block_bytes``).

    A subclass implements the abstract methods on one chunk, and has an entry in ``FORMATS``.

    Attributes:
        is_rotated: Whether :meth:`send_` rotates a displacement, and :meth:`add` rotates it back.
        alignment: Each tensor begins at a multiple of this, so that it shares no scale with another.
    """

    block_bytes: int
    is_rotated = False
    alignment = BLOCK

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
        """Return the packed mean of packed rows, of shape (n, m, ``block_bytes``), with error feedback."""
        packed = torch.empty_like(rows[0])
        for _, errors, out, *parts in _numbered_chunks(residual, packed, *rows):
            self._send_mean_(errors, parts, out)
        return packed

    def _send_mean_(self, errors: Tensor, parts: list[Tensor], out: Tensor) -> None:
        for part in parts:
            self.accumulate_(errors, part, 1 / len(parts))
        self.encode_(errors, out)

    def send_(self, errors: Tensor, moved: Tensor, out: Tensor) -> None:
        """Write the bytes of a chunk of a displacement, with error feedback."""
        self.encode_(errors.add_(moved), out)

    def add(
        self, values: Tensor, packed: Tensor, out: Tensor, layout: BlockLayout | None = None
    ) -> None:
        """Write the sum of a vector, by default of one tensor, and the stored displacement to ``out``."""
        layout = layout or BlockLayout([len(values)], 1)
        for first, part in _numbered_chunks(packed):
            self._add(values, part, out, layout.pieces(first, len(part)))

    def _add(self, values: Tensor, packed: Tensor, out: Tensor, pieces: Pieces) -> None:
        # Not by `accumulate_`, whose fused multiply-add may round differently on other hardware.
        moved = self.decode(packed).flatten()
        for here, there in pieces:
            torch.add(values[there], moved[here], out=out[there])


def _numbered_chunks(*tensors: Tensor) -> Iterator[tuple[Any, ...]]:
    """Yield the first index and the rows of some blocks at a time; twice a usual chunk, as it takes many kernels."""
    size = block_size(tensors[0], BLOCK // 2, max(1, devices.CPU_CHUNK // BLOCK))
    for first in range(0, len(tensors[0]), size):
        yield first, *(x[first : first + size] for x in tensors)


class _BFloat16(WireFormat):
    block_bytes = 2 * BLOCK
    alignment = 1

    def encode_(self, blocks: Tensor, out: Tensor) -> None:
        blocks.sub_(self.decode(out).copy_(blocks))

    def decode(self, packed: Tensor) -> Tensor:
        return packed.view(torch.bfloat16)

    def probe(self, packed: Tensor) -> Tensor:
        return self.decode(packed).sum()


class _Int8(WireFormat):
    """Levels plus ``most``, followed by the scale."""

    block_bytes = BLOCK + 4
    most = 127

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

    block_bytes = BLOCK // 2 + 4
    most = 7

    def _store(self, levels: Tensor, codes: Tensor) -> None:
        high, low = levels.chunk(2, dim=-1)
        torch.add(low, high, alpha=16, out=codes).add_(17 * self.most)

    def _levels(self, codes: Tensor) -> Tensor:
        levels = codes.new_empty(*codes.shape[:-1], BLOCK)
        high, low = levels.chunk(2, dim=-1)
        torch.bitwise_right_shift(codes, 4, out=high)
        torch.bitwise_and(codes, 15, out=low)
        return levels.sub_(self.most).view(torch.int8)


class _FewBits(WireFormat):
    """Odd levels, counted from the lowest, followed by the scale. The first elements of a block have the low bits.

    The product of a bfloat16 scale and a sum of 64 levels is exact, so that all hardware decodes the same numbers.
    """

    is_rotated = True

    def __init__(self, bits: Literal[1, 2]) -> None:
        self.bits = bits
        self.most = 2**bits - 1
        self.block_bytes = BLOCK * bits // 8 + 2

    def encode_(self, blocks: Tensor, out: Tensor) -> None:
        levels, _ = self._round(blocks, out)
        blocks.addcmul_(levels, self._scales(out), value=-1)

    def send_(self, errors: Tensor, moved: Tensor, out: Tensor) -> None:
        old, new, fed = (x.view(-1, _GROUP) for x in (errors, moved, torch.empty_like(errors)))
        torch.addmm(old, new, _rotation(new.dtype, new.device), alpha=_DELAY, out=fed)
        self._send_fed_(errors, fed.view_as(errors), out)

    def _send_mean_(self, errors: Tensor, parts: list[Tensor], out: Tensor) -> None:
        fed = torch.empty_like(errors)
        factor = _DELAY / len(parts)
        for i, part in enumerate(parts):
            total = fed if i else errors
            torch.addcmul(total, self._levels(part), self._scales(part), value=factor, out=fed)
        self._send_fed_(errors, fed, out)

    def _send_fed_(self, errors: Tensor, fed: Tensor, out: Tensor) -> None:
        """Encode u, given 8u = E + 8d, which takes one pass less."""
        levels, norms = self._round(fed, out)
        errors.lerp_(fed, 1 / _DELAY)
        along = fed.mul_(levels).sum(dim=1, keepdim=True).mul_(_DELAY).clamp_(min=_SMALLEST_SCALE)
        errors.addcmul_(levels, torch.div(norms.square_(), along, out=self._scales(out)), value=-1)

    def _round(self, blocks: Tensor, out: Tensor) -> tuple[Tensor, Tensor]:
        """Write the bytes, scaled by the root mean square, and return the levels and the norms of the blocks."""
        norms = torch.linalg.vector_norm(blocks, dim=1, keepdim=True)
        scales = self._scales(out)
        torch.threshold_(norms, _SMALLEST_RMS * BLOCK**0.5, 0)
        torch.div(norms, self.bits * BLOCK**0.5, out=scales)
        if self.bits == 1:
            codes = (blocks >= 0).view(torch.uint8)
        else:  # no number exceeds 16 times the root mean square
            middle = _constant((2,), blocks.dtype, blocks.device)
            codes = middle.addcdiv(blocks, scales, value=0.5).to(torch.int8).clamp_(0, 3)
            codes = codes.view(torch.uint8)
        # A CPU would convert integers in every use.
        levels = self._to_levels(codes, blocks.dtype if blocks.is_cpu else torch.int8)
        for shift in (4, 2, 1)[: 4 - self.bits]:
            low, high = codes.chunk(2, dim=1)
            codes = torch.add(
                low, high, alpha=2**shift, out=out[:, :-2] if shift == self.bits else low
            )
        return levels, norms

    def decode(self, packed: Tensor) -> Tensor:
        return self._levels(packed) * self._scales(packed).float()

    def probe(self, packed: Tensor) -> Tensor:
        return self._scales(packed).sum()

    def accumulate_(self, total: Tensor, packed: Tensor, factor: float) -> None:
        total.addcmul_(self._levels(packed), self._scales(packed), value=factor)

    def _add(self, values: Tensor, packed: Tensor, out: Tensor, pieces: Pieces) -> None:
        dtype = torch.float32 if packed.is_cpu else torch.float16  # exact too, but slow on a CPU
        levels = rotate(self._levels(packed, dtype))
        scales = self._scales(packed)
        for here, there in pieces:
            first = here.start // BLOCK
            last, rest = divmod(here.stop, BLOCK)
            tail = there.stop - rest
            if first < last:
                old, new = (x[there.start : tail].view(-1, BLOCK) for x in (values, out))
                torch.addcmul(old, levels[first:last], scales[first:last], out=new)
            if rest:
                old, new = (x[tail : there.stop] for x in (values, out))
                torch.addcmul(old, levels[last, :rest], scales[last], out=new)

    def _levels(self, packed: Tensor, dtype: torch.dtype = torch.int8) -> Tensor:
        shifts = _constant(tuple(range(0, 8, self.bits)), torch.uint8, packed.device)
        codes = (packed[..., None, :-2] >> shifts[:, None]).bitwise_and_(self.most)
        return self._to_levels(codes.flatten(-2), dtype)

    def _to_levels(self, codes: Tensor, dtype: torch.dtype = torch.int8) -> Tensor:
        lowest = _constant((-self.most,), torch.int8, codes.device)
        out = torch.empty_like(codes, dtype=dtype)
        return torch.add(lowest, codes.view(torch.int8), alpha=2, out=out)

    def _scales(self, packed: Tensor) -> Tensor:
        return packed[..., -2:].view(torch.bfloat16)


def rotate(blocks: Tensor) -> Tensor:
    """Multiply each 64 numbers by an orthogonal Hadamard matrix, which is its own inverse."""
    groups = blocks.view(-1, _GROUP)
    rotation = _rotation(blocks.dtype, blocks.device)
    # `out` is exempt from autocast.
    return torch.mm(groups, rotation, out=torch.empty_like(groups)).view_as(blocks)


@cache
def _rotation(dtype: torch.dtype, device: torch.device) -> Tensor:
    # A regular Hadamard matrix keeps a constant vector, of which Sylvester's would make an outlier.
    return upload(reduce(torch.kron, [0.5 - torch.eye(4, dtype=dtype, device="cpu")] * 3), device)


@cache
def _constant(values: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    return upload(torch.tensor(values, dtype=dtype, device="cpu"), device)


def _scales(packed: Tensor) -> Tensor:
    # A clone is aligned for float32.
    return packed[..., -4:].clone(memory_format=torch.contiguous_format).view(torch.float32)


def _add_product_(total: Tensor, levels: Tensor, scales: Tensor, factor: float) -> None:
    if total.dtype == scales.dtype:
        total.addcmul_(levels, scales, value=factor)
    else:  # the stored numbers are products in float32
        total.add_(levels * scales, alpha=factor)


Compression: TypeAlias = Literal["bf16", "int8", "int4", "int2", "int1"]

FORMATS: Mapping[str, WireFormat] = {
    "bf16": _BFloat16(),
    "int8": _Int8(),
    "int4": _Int4(),
    "int2": _FewBits(2),
    "int1": _FewBits(1),
}
"""By value of ``compression``, most exact first."""


def is_far(now: Tensor, origin: Tensor, *, is_finite: bool) -> Tensor:
    """Tell whether the origin has four times the norm of the weights, which a rounded displacement would then drown.

    Example:
        >>> is_far(torch.tensor([1.0, -torch.inf]), torch.tensor([5.0, -torch.inf]), is_finite=False)
        tensor(True)
    """
    if not is_finite and len(now):
        norms = [x.nan_to_num(0.0, 0.0, 0.0).norm() for pair in chunks(now, origin) for x in pair]
        now, origin = torch.stack(norms).view(-1, 2).unbind(1)
    return torch.gt(torch.linalg.vector_norm(origin), 4 * torch.linalg.vector_norm(now))


class ErrorFeedback:
    """One rank's side of an all-reduce of quantized displacements, with error feedback in both directions.

    Each rank packs its displacement in n rows. Rank i averages the i-th rows of all ranks in float32 or better, and
    packs the result. Every rank decodes the same bytes, so all agree bitwise.

    Attributes:
        residuals: Rounding errors by direction and index of the vector, such as ``sent 0``.
        alignment: That of the residuals, which differs from the format's if they come from another or from 0.5.0.
    """

    def __init__(self, wire: WireFormat) -> None:
        self.wire = wire
        self.alignment = wire.alignment
        self.residuals: dict[str, Tensor] = {}

    def pack(
        self,
        index: int,
        now: Tensor,
        origin: Tensor,
        layout: BlockLayout,
        n: int,
        *,
        is_finite: bool,
        flag: Tensor | None = None,
    ) -> Tensor:
        """Return the displacement of a vector as bytes of shape (n, m, …).

        They hold a NaN if ``flag`` is true, which tells all ranks without a message.
        """
        per_rank = -(-layout.num_blocks // n)
        residual = self._residual(f"sent {index}", n * per_rank, now, now.dtype)
        if flag is not None:
            residual[:1].masked_fill_(flag, torch.nan)
        packed = residual.new_empty(len(residual), self.wire.block_bytes, dtype=torch.uint8)
        for first, errors, out in _numbered_chunks(residual, packed):
            moved = layout.displacement(now, origin, first, len(errors), is_finite=is_finite)
            self.wire.send_(errors, moved, out)
        return packed.view(n, per_rank, self.wire.block_bytes)

    def combine(self, index: int, dtype: torch.dtype, rows: Tensor) -> Tensor:
        """Return the packed mean of the rows that this rank has received."""
        residual = self._residual(f"returned {index}", rows.shape[1], rows, dtype)
        return self.wire.pack_mean_(residual, rows)

    def release_row(self, rank: int, factor: float = 1.0) -> None:
        """Move the errors of the row that this rank has combined into its own, and multiply those by a factor."""
        for key in [key for key in self.residuals if key.startswith("sent")]:
            sent = self.residuals[key]
            returned = self.residuals.pop("returned" + key[4:], None)
            if returned is not None and rank * len(returned) < len(sent):
                rows = sent.view(-1, *returned.shape)
                rows[rank].add_(returned.to(sent), alpha=len(rows))  # which the mean divides again
            sent.mul_(factor)

    def _residual(self, key: str, num_blocks: int, like: Tensor, dtype: torch.dtype) -> Tensor:
        residual = self.residuals.get(key)
        if residual is not None and key.replace("sent", "returned") not in self.residuals:
            # After `release_row`, the number of rows may have changed, and with it the padding.
            residual = torch.constant_pad_nd(residual, [0, 0, 0, num_blocks - len(residual)])
        elif residual is None or len(residual) != num_blocks:
            residual = like.new_zeros(num_blocks, BLOCK, dtype=dtype)
        self.residuals[key] = residual.to(like.device, dtype)  # checkpoints are loaded onto the CPU
        return self.residuals[key]
