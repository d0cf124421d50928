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
from collections.abc import Callable, Mapping
from functools import cache, reduce
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors import devices
from lightning_sgd._tensors.devices import chunks, upload
from lightning_sgd.functional.distributed.flat_buffers import BLOCK, subtract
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
    """How blocks of shape (m, 256) are averaged as bytes of shape (m, ``block_bytes``).

    :meth:`encode`, :meth:`combine` and :meth:`apply` are functions of their tensors alone. They treat each block by
    itself, so :func:`in_chunks` can split them, and ``torch.compile`` traces each as one graph. A subclass has an entry
    in ``FORMATS``.

    Attributes:
        is_rotated: Whether the messages and the errors are those of a rotated displacement.
        alignment: Each tensor begins at a multiple of this, so that it shares no scale with another.
    """

    block_bytes: int
    is_rotated = False
    alignment = BLOCK

    @abstractmethod
    def encode(
        self, weights: Tensor, origin: Tensor, errors: Tensor, out: Tensor, *, is_finite: bool
    ) -> None:
        """Write the bytes of a displacement, and update the errors. Blocks beyond the weights have not moved."""

    @abstractmethod
    def combine(self, rows: Tensor, errors: Tensor, out: Tensor) -> None:
        """Write the bytes of the mean of n messages, of shape (n, m, ``block_bytes``), and update the errors."""

    @abstractmethod
    def apply(self, message: Tensor, origin: Tensor, out: Tensor) -> None:
        """Write the origin plus the displacement, bitwise identical on any hardware; ``out`` may be the origin."""

    @abstractmethod
    def probe(self, message: Tensor) -> Tensor:
        """Return a scalar that is finite only if all stored numbers are, without decoding them."""


def in_chunks(
    function: Callable[..., None], *tensors: Tensor, num_chunks: int = 3, **settings: Any
) -> None:
    """Call a function of blocks on some at a time, so that its temporaries stay small; its output comes last.

    A device takes ``num_chunks`` in one call, which costs some 25 launches, and up to 9 bytes per element.
    """
    out = tensors[-1]
    size = max(1, (devices.CPU_CHUNK if out.is_cpu else num_chunks * devices.CHUNK) // BLOCK)
    for first in range(0, len(out), size):
        function(*(x[..., first : min(first + size, len(out)), :] for x in tensors), **settings)


def _displacement(weights: Tensor, origin: Tensor, like: Tensor, *, is_finite: bool) -> Tensor:
    """Return the difference, followed by blocks of zeros up to the length of another tensor."""
    moved = torch.empty_like(like)
    subtract(weights, origin, moved[: len(weights)], is_finite=is_finite)
    if len(weights) < len(moved):
        moved[len(weights) :].zero_()
    return moved


class _Nearest(WireFormat):
    """Rounds each number to the nearest level, and feeds back the whole error."""

    @abstractmethod
    def round_(self, blocks: Tensor, out: Tensor) -> None:
        """Write the bytes of blocks, and leave the rounding error in the blocks."""

    @abstractmethod
    def decode(self, message: Tensor) -> Tensor:
        """Return the stored numbers, in at most 32 bits."""

    def encode(
        self, weights: Tensor, origin: Tensor, errors: Tensor, out: Tensor, *, is_finite: bool
    ) -> None:
        errors.add_(_displacement(weights, origin, errors, is_finite=is_finite))
        self.round_(errors, out)

    def combine(self, rows: Tensor, errors: Tensor, out: Tensor) -> None:
        for row in rows:
            self._accumulate_(errors, row, 1 / len(rows))
        self.round_(errors, out)

    def apply(self, message: Tensor, origin: Tensor, out: Tensor) -> None:
        # Not by `_accumulate_`, whose fused multiply-add may round differently on other hardware.
        torch.add(origin, self.decode(message), out=out)

    def _accumulate_(self, total: Tensor, message: Tensor, factor: float) -> None:
        total.add_(self.decode(message), alpha=factor)


class _BFloat16(_Nearest):
    block_bytes = 2 * BLOCK
    alignment = 1

    def round_(self, blocks: Tensor, out: Tensor) -> None:
        blocks.sub_(self.decode(out).copy_(blocks))

    def decode(self, message: Tensor) -> Tensor:
        return message.view(torch.bfloat16)

    def probe(self, message: Tensor) -> Tensor:
        return self.decode(message).sum()


class _Int8(_Nearest):
    """Levels plus ``most``, followed by the scale."""

    block_bytes = BLOCK + 4
    most = 127

    def round_(self, blocks: Tensor, out: Tensor) -> None:
        if blocks.is_cpu:  # where the norm takes 12 times as long
            largest = blocks.abs().amax(dim=1, keepdim=True)
        else:
            largest = torch.linalg.vector_norm(blocks, torch.inf, dim=1, keepdim=True)
        scales = largest.to(accumulation_dtype(blocks.dtype)).div_(self.most).float()
        levels = (blocks / scales.clamp_(min=_SMALLEST_SCALE)).round_().to(torch.int8)
        _add_product_(blocks, levels, scales, -1)
        out[:, :-4] = self._codes(levels.view(torch.uint8))
        out[:, -4:] = scales.view(torch.uint8)

    def decode(self, message: Tensor) -> Tensor:
        return self._levels(message[:, :-4]) * self._scales(message)

    def probe(self, message: Tensor) -> Tensor:
        return self._scales(message).sum()

    def _accumulate_(self, total: Tensor, message: Tensor, factor: float) -> None:
        _add_product_(total, self._levels(message[:, :-4]), self._scales(message), factor)

    def _codes(self, levels: Tensor) -> Tensor:
        return levels.add_(self.most)  # modulo 256, as all arithmetic on these bytes

    def _levels(self, codes: Tensor) -> Tensor:
        return (codes - self.most).view(torch.int8)

    def _scales(self, message: Tensor) -> Tensor:
        # A clone is aligned for float32.
        return message[:, -4:].clone(memory_format=torch.contiguous_format).view(torch.float32)


class _Int4(_Int8):
    """Element i shares a byte with element i + 128."""

    block_bytes = BLOCK // 2 + 4
    most = 7

    def _codes(self, levels: Tensor) -> Tensor:
        high, low = levels.chunk(2, dim=1)
        return torch.add(low, high, alpha=16).add_(17 * self.most)

    def _levels(self, codes: Tensor) -> Tensor:
        halves = codes[:, None] >> _constant((4, 0), torch.uint8, codes.device)[:, None]
        halves[:, 1].bitwise_and_(15)
        return halves.flatten(1).sub_(self.most).view(torch.int8)


class _FewBits(WireFormat):
    """Odd levels, counted from the lowest, followed by the scale. The first elements of a block have the low bits.

    The product of a bfloat16 scale and a sum of 64 levels is exact, so that all hardware decodes the same numbers.
    """

    is_rotated = True

    def __init__(self, bits: Literal[1, 2]) -> None:
        self.bits = bits
        self.most = 2**bits - 1
        self.block_bytes = BLOCK * bits // 8 + 2

    def encode(
        self, weights: Tensor, origin: Tensor, errors: Tensor, out: Tensor, *, is_finite: bool
    ) -> None:
        moved = _displacement(weights, origin, errors, is_finite=is_finite).view(-1, _GROUP)
        rotation = _rotation(errors.dtype, errors.device)
        fed = torch.empty_like(moved)
        torch.addmm(errors.view(-1, _GROUP), moved, rotation, alpha=_DELAY, out=fed)
        del moved  # its memory serves the rounding
        self._send_(fed.view_as(errors), errors, out)

    def combine(self, rows: Tensor, errors: Tensor, out: Tensor) -> None:
        fed = torch.empty_like(errors)
        factor = _DELAY / len(rows)
        for index, row in enumerate(rows):
            total = fed if index else errors
            torch.addcmul(total, self._levels(row), self._scales(row), value=factor, out=fed)
        self._send_(fed, errors, out)

    def apply(self, message: Tensor, origin: Tensor, out: Tensor) -> None:
        dtype = torch.float32 if message.is_cpu else torch.float16  # exact too, but slow on a CPU
        torch.addcmul(origin, rotate(self._levels(message, dtype)), self._scales(message), out=out)

    def probe(self, message: Tensor) -> Tensor:
        return self._scales(message).sum()

    def _send_(self, fed: Tensor, errors: Tensor, out: Tensor) -> None:
        """Encode u, given 8u = E + 8d, which takes one pass less."""
        levels, norms = self._round(fed, out)
        errors.lerp_(fed, 1 / _DELAY)
        along = fed.mul_(levels).sum(dim=1, keepdim=True).mul_(_DELAY).clamp_(min=_SMALLEST_SCALE)
        out[:, -2:] = torch.div(norms.square_(), along, out=_new_scales(norms)).view(torch.uint8)
        # From the bytes: a compiler would skip the rounding of a scale that stays in its kernel.
        errors.addcmul_(levels, self._scales(out), value=-1)

    def _round(self, blocks: Tensor, out: Tensor) -> tuple[Tensor, Tensor]:
        """Write the codes of the nearest levels, and return these levels and the norms of the blocks."""
        norms = torch.linalg.vector_norm(blocks, dim=1, keepdim=True)
        torch.threshold_(norms, _SMALLEST_RMS * BLOCK**0.5, 0)
        if self.bits == 1:
            codes = (blocks >= 0).view(torch.uint8)
        else:  # no number exceeds 16 times the root mean square
            units = torch.div(norms, 2 * BLOCK**0.5, out=_new_scales(norms))
            middle = _constant((2,), blocks.dtype, blocks.device)
            codes = middle.addcdiv(blocks, units, value=0.5).to(torch.int8).clamp_(0, 3)
            codes = codes.view(torch.uint8)
        # A CPU would convert integers in every use.
        levels = self._to_levels(codes, blocks.dtype if blocks.is_cpu else torch.int8)
        for shift in (4, 2, 1)[: 4 - self.bits]:
            low, high = codes.chunk(2, dim=1)
            codes = torch.add(low, high, alpha=2**shift)
        out[:, :-2] = codes
        return levels, norms

    def _levels(self, message: Tensor, dtype: torch.dtype = torch.int8) -> Tensor:
        shifts = _constant(tuple(range(0, 8, self.bits)), torch.uint8, message.device)
        codes = (message[:, None, :-2] >> shifts[:, None]).bitwise_and_(self.most)
        return self._to_levels(codes.flatten(1), dtype)

    def _to_levels(self, codes: Tensor, dtype: torch.dtype) -> Tensor:
        lowest = _constant((-self.most,), torch.int8, codes.device)
        out = torch.empty_like(codes, dtype=dtype)
        return torch.add(lowest, codes.view(torch.int8), alpha=2, out=out)

    def _scales(self, message: Tensor) -> Tensor:
        return message[:, -2:].view(torch.bfloat16)


def _new_scales(like: Tensor) -> Tensor:
    """Allocate the output of a division, which then rounds without a further kernel."""
    return torch.empty_like(like, dtype=torch.bfloat16)


def rotate(blocks: Tensor) -> Tensor:
    """Multiply each 64 numbers by an orthogonal Hadamard matrix, which is its own inverse."""
    groups = blocks.view(-1, _GROUP)
    rotation = _rotation(blocks.dtype, blocks.device)
    # `out` is exempt from autocast.
    return torch.mm(groups, rotation, out=torch.empty_like(groups)).view_as(blocks)


def _cached(make: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Keep the results of eager calls. A graph makes its own constants, and Dynamo would warn of the cache."""
    kept = cache(make)
    return lambda *args: make(*args) if torch.compiler.is_compiling() else kept(*args)


@_cached
def _rotation(dtype: torch.dtype, device: torch.device) -> Tensor:
    # A regular Hadamard matrix keeps a constant vector, of which Sylvester's would make an outlier.
    return upload(reduce(torch.kron, [0.5 - torch.eye(4, dtype=dtype, device="cpu")] * 3), device)


@_cached
def _constant(values: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    return upload(torch.tensor(values, dtype=dtype, device="cpu"), device)


def _add_product_(total: Tensor, levels: Tensor, scales: Tensor, factor: float) -> None:
    if total.dtype == scales.dtype:
        total.addcmul_(levels, scales, value=factor)
    else:  # the stored numbers are products in float32
        total.add_(levels * scales, alpha=factor)


INT4 = _Int4()

Compression: TypeAlias = Literal["bf16", "int8", "int4", "int2", "int1"]

FORMATS: Mapping[str, WireFormat] = {
    "bf16": _BFloat16(),
    "int8": _Int8(),
    "int4": INT4,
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
