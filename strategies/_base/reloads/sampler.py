"""Take a few elements of each parameter, without waiting for its device."""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.functional.distributed.flat_buffers import elements

WIDTH = 32
"""Elements that are sampled of each parameter."""

NUM_LINES, LINE_LENGTH = 4, 2**16
"""Parameters that enter the checksum, and the most elements of each."""


class Sampler:
    """Copies the elements in the middle of each parameter, with one kernel per device and dtype.

    Training may never touch the middle of an embedding. So a sample ends with a checksum of one element per row of the
    parameters that have the most rows.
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
        self._addresses: list[int] | None = None
        self._views: list[list[Tensor]] = []
        self._lines: list[Tensor] = []

    def take(self) -> tuple[list[Tensor], object]:
        """Return a sample on the devices, and a stamp that changes with any write but one through ``.data``."""
        with torch.no_grad():
            addresses = [local_part(x).data_ptr() for x in self.params]
        if addresses != self._addresses:
            self._addresses, self._views = addresses, []
            self._lines = _longest_lines([elements(x).detach() for x in self.params])
            for x in map(elements, self.params):
                length = min(WIDTH, x.numel())
                start = int(x.storage_offset()) + (x.numel() - length) // 2 * all(x.stride())
                last = self._views[-1][0] if self._views else None
                if last is None or (last.device, last.dtype) != (x.device, x.dtype):
                    self._views.append([])
                self._views[-1].append(x.detach().as_strided((length,), (1,), start))
        words = torch.cat(self._lines).view(torch.int32).view(-1, WIDTH)
        sample = [*map(torch.cat, self._views), words.sum(0, dtype=torch.int32)]
        return sample, (addresses, [x._version for x in self.params])

    def read(self, samples: Sequence[list[Tensor]]) -> list[Tensor]:
        """Return each sample as a matrix on the CPU, with one row per parameter and a last one for the checksum."""
        parts = iter(to_host([part for sample in samples for part in sample]))
        zero = torch.zeros(1, dtype=torch.float64, device="cpu")
        joined = [torch.cat([*(next(parts, zero) for _ in sample), zero]) for sample in samples]
        return [each[self._columns] + 0.0 for each in joined]  # −0 must have the hash of 0

    def mask(self, params: Iterable[Tensor]) -> Tensor:
        """Tell for each sampled parameter whether it is one of these."""
        chosen = set(params)
        return torch.tensor([x in chosen for x in self.params], dtype=torch.bool, device="cpu")


def _longest_lines(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return views along the longest dimensions of all, and the zeros that complete their last row of 32-bit words."""
    longest = sorted((x for x in tensors if x.numel() > WIDTH), key=lambda x: -max(x.shape))
    like, lines = longest[0] if longest else torch.zeros(0, device="cpu"), []
    for x in [x for x in longest if (x.device, x.dtype) == (like.device, like.dtype)][:NUM_LINES]:
        length, stride = max(zip(x.shape, x.stride(), strict=True))
        lines.append(x.as_strided((length,), (stride,))[:: -(-length // LINE_LENGTH)])
    return [*lines, like.new_zeros(2 * WIDTH - sum(map(len, lines)) % (2 * WIDTH))]
