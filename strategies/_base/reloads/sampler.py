"""Take a few elements of each parameter, without waiting for its device."""

from collections.abc import Iterable, Sequence
from itertools import groupby, islice

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.functional.distributed.flat_buffers import elements

WIDTH = 32
"""Elements that are sampled of each parameter."""

LINE_LENGTH = 2**16
"""The most elements of a parameter that enter the checksum."""


class Sampler:
    """Copies the elements in the middle of each parameter, with three kernels per device and dtype.

    Training may never touch the middle of an embedding. So a sample ends with a checksum of one line of each parameter,
    along its longest dimension.
    """

    def __init__(self, params: Sequence[Tensor]) -> None:
        usable = (x for x in params if not is_lazy(x) and x.layout == torch.strided)
        kept = [x for x in usable if (x.is_floating_point() or x.is_complex()) and x.itemsize > 1]
        self.params = sorted(kept, key=lambda x: (x.is_cpu, str(x.dtype)))
        self.lengths = torch.tensor([min(WIDTH, elements(x).numel()) for x in self.params]).long()
        self.eps = torch.tensor([torch.finfo(x.dtype).eps for x in self.params])
        # Short rows repeat their elements, and empty shards point to a final zero.
        lengths = self.lengths[:, None]
        columns = lengths.cumsum(0) - lengths + torch.arange(WIDTH) % lengths.clamp(min=1)
        checksum = lengths.sum() + torch.arange(WIDTH)[None]
        self._columns = torch.cat([columns.where(lengths > 0, lengths.sum() + WIDTH), checksum])
        self.release()

    def release(self) -> None:
        """Drop the views of the parameters until the next sample."""
        self._addresses: list[int] = []
        self._views: list[list[Tensor]] = []
        self._lines: list[list[Tensor]] = []

    def take(self) -> tuple[list[Tensor], object]:
        """Return a sample on the devices, and a stamp that changes with any write but one through ``.data``."""
        with torch.no_grad():
            addresses = [local_part(x).data_ptr() for x in self.params]
        if addresses != self._addresses:
            tensors = (elements(x).detach() for x in self.params)
            groups = [list(each) for _, each in groupby(tensors, lambda x: (x.device, x.dtype))]
            self._addresses, self._lines = addresses, list(map(_lines, groups))
            self._views = [list(map(_middle, group)) for group in groups]
        words = (torch.cat(each).view(torch.int32).view(-1, WIDTH) for each in self._lines)
        sample = [*map(torch.cat, self._views), *(x.sum(0, dtype=torch.int32) for x in words)]
        return sample, (addresses, [x._version for x in self.params])

    def read(self, samples: Sequence[list[Tensor]]) -> list[Tensor]:
        """Return each sample as a matrix on the CPU, with one row per parameter and a last one for the checksum."""
        parts = iter(to_host([part for sample in samples for part in sample]))
        zeros, joined = torch.zeros(WIDTH, dtype=torch.float64, device="cpu"), []
        for sample in samples:
            middles, sums = (list(islice(parts, len(sample) // 2)) for _ in range(2))
            joined.append(torch.cat([*middles, sum(sums, zeros), zeros]))
        return [each[self._columns] + 0.0 for each in joined]  # −0 must have the hash of 0

    def mask(self, params: Iterable[Tensor]) -> Tensor:
        """Tell for each sampled parameter whether it is one of these."""
        chosen = set(params)
        return torch.tensor([x in chosen for x in self.params], dtype=torch.bool, device="cpu")


def _middle(x: Tensor) -> Tensor:
    length = min(WIDTH, x.numel())
    start = int(x.storage_offset()) + (x.numel() - length) // 2 * all(x.stride())
    return x.as_strided((length,), (1,), start)


def _lines(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return a view along the longest dimension of each, and the zeros that complete a last row of 32-bit words."""
    lines = []
    for x in (x for x in tensors if x.numel() > WIDTH):
        length, stride = max(zip(x.shape, x.stride(), strict=True))
        lines.append(x.as_strided((length,), (stride,))[:: -(-length // LINE_LENGTH)])
    return [*lines, tensors[0].new_zeros(2 * WIDTH - sum(map(len, lines)) % (2 * WIDTH))]
