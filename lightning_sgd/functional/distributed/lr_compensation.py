r"""How much shorter the mean of n displacements is than each of them.

An optimizer such as Adam takes steps of the same length whatever the noise of its gradients. Under DDP the model moves
by that length. The mean :math:`\bar d` of the replicas' displacements :math:`d_i` is shorter by

.. math::
    r = \sqrt{\sum_i \|d_i\|^2 \Big/ \sum_i \langle d_i, \bar d \rangle},

which is 1 if they agree, and :math:`\sqrt n` if they are independent. The denominator equals :math:`n \|\bar d\|^2`,
but the noise of a quantized mean cancels in it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import elements
from lightning_sgd.functional.precision import accumulation_dtype

SAMPLE_SIZE = 2**14
"""Most weights from which a rank estimates its sums."""

_Selection = tuple[Tensor, Tensor | None]
"""A view of the elements, or their tensor and indices."""


def sample_stride(length: int, size: int) -> int:
    """Return a stride that selects at most ``size`` elements: 1, or a prime, which visits all columns of a matrix.

    Example:
        >>> sample_stride(100, 100), sample_stride(76_800, 100)
        (1, 769)
    """
    stride = max(1, -(-length // size))
    while any(stride % divisor == 0 for divisor in range(2, math.isqrt(stride) + 1)):
        stride += 1
    return stride


class StridedSample:
    """Evenly spaced elements of one tensor per parameter, kept as views so that repeated reads are cheap."""

    def __init__(self, values: Sequence[Tensor], params: Sequence[Tensor]) -> None:
        values = [elements(x).detach() for x in values]
        stride = sample_stride(sum(x.numel() for x in values), SAMPLE_SIZE)
        first = 0
        self._groups: dict[tuple[torch.dtype, torch.device], list[_Selection]] = {}
        for tensor, param in zip(values, params, strict=True):
            group = self._groups.setdefault((param.dtype.to_real(), tensor.device), [])
            group.append(_select(tensor, stride, first))
            first = (first - tensor.numel()) % stride

    def read(self) -> list[tuple[torch.dtype, Tensor]]:
        """Copy the elements, into one vector per parameter dtype and device."""
        vectors = []
        for (dtype, _), group in self._groups.items():
            parts = [x if indices is None else x.take(indices) for x, indices in group]
            vectors.append((dtype, torch.cat(parts).to(accumulation_dtype(dtype))))
        return vectors


def _select(tensor: Tensor, stride: int, first: int) -> _Selection:
    if tensor.is_contiguous():
        return tensor.flatten()[first::stride], None
    # Flattening would copy a tensor in another memory format.
    length = tensor.numel()
    return tensor, torch.arange(min(first, length), length, stride, device=tensor.device)


def sample(values: Sequence[Tensor], params: Sequence[Tensor]) -> list[tuple[torch.dtype, Tensor]]:
    """Read the :class:`StridedSample` of some tensors once."""
    return StridedSample(values, params).read()


def products(own: Tensor, other: Tensor) -> Tensor:
    """Return the inner products of a displacement with itself and with another; infinite weights have not moved."""
    return torch.stack([own, other]).mul_(own).flatten(1).nansum(dim=1)


def shortening(sums: Sequence[float], num_replicas: int) -> float | None:
    """Return r, limited to the range from 1 to √n; ``None`` if nothing has moved.

    Args:
        sums: The :func:`products` of displacements with their mean.
        num_replicas: Number of displacements in the mean [n].

    Example:
        >>> shortening([9.0, 4.0], 4), shortening([9.0, -1.0], 4)
        (1.5, 2.0)
    """
    own, with_mean = sums
    if not (own > 0 and math.isfinite(sum(sums))):
        return None
    ratio = math.sqrt(own / with_mean) if with_mean > 0 else math.inf
    return min(max(ratio, 1.0), math.sqrt(num_replicas))
