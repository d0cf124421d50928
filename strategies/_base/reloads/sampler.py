"""Take a few elements of each parameter, without waiting for its device."""

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import local_part
from lightning_sgd.functional.distributed.flat_buffers import elements

WIDTH = 32
"""Elements that are sampled of each parameter."""

LINE_LENGTH = 2**16
"""The most elements of a parameter that enter the checksum."""


class Sample(NamedTuple):
    """For each device and dtype the elements, then the checksums; and their places in a matrix."""

    parts: list[Tensor]
    columns: Tensor

    def matrix(self, parts: Sequence[Tensor]) -> Tensor:
        """Arrange the parts, once on the CPU, in one row of bits per parameter and a last one for the checksum."""
        zeros, half = torch.zeros(WIDTH, dtype=torch.float64, device="cpu"), len(parts) // 2
        joined = torch.cat([*parts[:half], sum(parts[half:], zeros), zeros])
        return (joined[self.columns] + 0.0).view(torch.int64)  # −0 must have the hash of 0


class Sampler:
    """Copies the elements in the middle of each parameter, with three kernels per device and dtype.

    Training may never touch the middle of an embedding. So a sample ends with a checksum of one line of each parameter,
    along its longest dimension. Checkpoints hold hashes of samples, so this format must stay.
    """

    def __init__(self, params: Iterable[Tensor]) -> None:
        kept = [x for x in params if (x.is_floating_point() or x.is_complex()) and x.itemsize > 1]
        self.params = sorted(kept, key=lambda x: (x.is_cpu, str(x.dtype)))
        self.addresses: list[int] | None = None

    @torch.no_grad()
    def take(self) -> Sample:
        """Return a sample on the devices."""
        if (addresses := list(map(_address, self.params))) != self.addresses:
            self.addresses, tensors = addresses, list(map(_readable, self.params))
            groups = [list(each) for _, each in groupby(tensors, lambda x: (x.device, x.dtype))]
            self._views = [list(map(_middle, group)) for group in groups]
            self._lines = list(map(_lines, groups))
            # Short rows repeat their elements, and empty ones point to a final zero.
            lengths = torch.tensor([min(WIDTH, x.numel()) for x in tensors]).long()[:, None]
            columns = lengths.cumsum(0) - lengths + torch.arange(WIDTH) % lengths.clamp(min=1)
            checksum = lengths.sum() + torch.arange(WIDTH)[None]
            self._columns = torch.cat([columns.where(lengths > 0, lengths.sum() + WIDTH), checksum])
        words = (torch.cat(each).view(torch.int32).view(-1, WIDTH) for each in self._lines)
        sums = [x.sum(0, dtype=torch.int32) for x in words]
        return Sample([*map(torch.cat, self._views), *sums], self._columns)


def line_checksum(param: Tensor) -> Tensor:
    """Sum the bits of one line of a parameter, with one kernel."""
    line = _line(_readable(param))
    return line.view(getattr(torch, f"int{8 * line.itemsize}")).sum()


def _address(param: Tensor) -> int:
    """Return 0 for a parameter that is lazy, sparse, quantized, empty or freed."""
    x = local_part(param)
    try:
        return x.untyped_storage().data_ptr() and x.data_ptr()
    except (RuntimeError, ValueError):  # it has no storage
        return 0


def _readable(param: Tensor) -> Tensor:
    if _address(param):
        return elements(param).detach()
    return torch.empty(0, dtype=param.dtype, device="cpu" if param.is_meta else param.device)


def _middle(x: Tensor) -> Tensor:
    length = min(WIDTH, x.numel())
    start = int(x.storage_offset()) + (x.numel() - length) // 2 * all(x.stride())
    return x.as_strided((length,), (1,), start)


def _line(x: Tensor) -> Tensor:
    length, stride = max(zip(x.shape, x.stride(), strict=True), default=(1, 1))
    return x.as_strided((length,), (stride,))[:: -(-length // LINE_LENGTH) or 1]


def _lines(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return a line of each, and the zeros that complete a last row of 32-bit words."""
    lines = [_line(x) for x in tensors if x.numel() > WIDTH]
    return [*lines, tensors[0].new_zeros(2 * WIDTH - sum(map(len, lines)) % (2 * WIDTH))]
