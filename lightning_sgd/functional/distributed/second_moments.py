r"""Match the second moments of replicas by the sums of their rows and columns.

Adam divides each step by the root of a running mean v of squared gradients. If replicas keep their own v, a row that
one of them has rarely seen takes long steps there, and the mean of the steps is no longer a step along the mean
gradient. Exchanging v would take as many bytes as the weights. Instead, each replica scales the rows of its v, and then
its columns, so that their sums become the means of those sums over the replicas:

.. math::
    v_{ij} \leftarrow v_{ij}\, \bar r_i \Big/ \sum_k v_{ik}, \qquad
    v_{ij} \leftarrow v_{ij}\, \bar c_j \Big/ \sum_k v_{kj}.

This is one step of iterative proportional fitting. A vector is matched exactly, and a tensor with more dimensions along
each of them. Replicas whose sums agree are left as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.shards import first_row, is_sharded
from lightning_sgd.functional.distributed.flat_buffers import elements, real
from lightning_sgd.functional.precision import accumulation_dtype

FILL = 0.01
"""Fraction of what a row lacks that is added evenly before it is scaled, because an unseen row is zero."""


class _Axis(NamedTuple):
    """A dimension of one of the tensors, with its full length and the number of elements in each of its sums."""

    owner: int
    dim: int
    length: int
    num_summed: int


class Marginals:
    """Computes and changes the sums along each dimension of some tensors, which form one vector.

    A tensor is ``None`` if the optimizer has no state for its parameter yet. Its sums are zero.

    Args:
        params: Give the shapes; at least one, and none of them empty.
        add_shards: Sums a vector over the ranks that hold the shards of ``DTensor`` parameters.

    Example:
        >>> moment = torch.tensor([[1.0, 3.0], [0.0, 0.0]])
        >>> marginals = Marginals([moment])
        >>> (sums := marginals.sums([moment]))
        tensor([4., 0., 1., 3.])
        >>> marginals.match_([moment], sums, torch.tensor([2.0, 2.0, 1.5, 2.5]))
        >>> moment
        tensor([[0.5000, 1.5000],
                [1.0000, 1.0000]])
    """

    def __init__(
        self, params: Sequence[Tensor], add_shards: Callable[[Tensor], Tensor] | None = None
    ) -> None:
        self._add_shards = add_shards
        dtypes = {accumulation_dtype(param.dtype.to_real()) for param in params}
        self.dtype = max(dtypes, key=lambda dtype: dtype.itemsize)
        self.device = params[0].device
        # The first dimension of all tensors, then the second, and so on. Those of one element have nothing to match.
        self._passes: list[list[_Axis]] = []
        for owner, param in enumerate(params):
            shape = real(param).shape or torch.Size([1])
            dims = [dim for dim, length in enumerate(shape) if length > 1] or [0]
            self._passes += [[] for _ in dims[len(self._passes) :]]
            for axes, dim in zip(self._passes, dims, strict=False):
                axes.append(_Axis(owner, dim, shape[dim], shape.numel() // shape[dim]))
        self._lengths = [sum(axis.length for axis in axes) for axes in self._passes]

    def __len__(self) -> int:
        return sum(self._lengths)

    def sums(self, tensors: Sequence[Tensor | None]) -> Tensor:
        """Return the sums; a collective of the shards."""
        return self._sums(tensors, [axis for axes in self._passes for axis in axes])

    def spread(self, values: Tensor) -> Tensor:
        """Repeat one value per tensor for each of its sums."""
        axes = [axis for axes in self._passes for axis in axes]
        return torch.cat([values[axis.owner].expand(axis.length) for axis in axes])

    @torch.no_grad()
    def match_(self, tensors: Sequence[Tensor | None], sums: Tensor, targets: Tensor) -> None:
        """Scale the tensors in place, from their present ``sums`` to the ``targets``; a collective of the shards."""
        for axes, wanted in zip(self._passes, targets.split(self._lengths), strict=True):
            is_first = axes is self._passes[0]
            present = sums[: len(wanted)] if is_first else self._sums(tensors, axes)
            # Sums that are zero or not finite give no ratio, and stay as they are.
            fills = (FILL * (wanted - present)).nan_to_num(0.0, 0.0, 0.0).clamp(min=0)
            factors = (wanted / (present + fills)).nan_to_num(1.0, 1.0, 1.0)
            offsets = fills * factors / self._num_summed(axes)
            lengths = [axis.length for axis in axes]
            parts = zip(axes, offsets.split(lengths), factors.split(lengths), strict=True)
            for axis, offset, factor in parts:
                if (tensor := tensors[axis.owner]) is not None:
                    local = _local(tensor)
                    along = partial(_along, tensor, axis.dim)
                    torch.addcmul(along(offset), local, along(factor), out=local)

    def _num_summed(self, axes: Sequence[_Axis]) -> Tensor:
        counts = torch.tensor([axis.num_summed for axis in axes], dtype=self.dtype, device="cpu")
        pairs = zip(upload(counts, self.device), axes, strict=True)
        return torch.cat([count.expand(axis.length) for count, axis in pairs])

    @torch.no_grad()
    def _sums(self, tensors: Sequence[Tensor | None], axes: Sequence[_Axis]) -> Tensor:
        sums = torch.cat([self._sum_along(tensors[axis.owner], axis) for axis in axes])
        return sums if self._add_shards is None else self._add_shards(sums)

    def _sum_along(self, tensor: Tensor | None, axis: _Axis) -> Tensor:
        if tensor is None:
            return torch.zeros(axis.length, dtype=self.dtype, device=self.device)
        sums = _local(tensor)
        if others := [dim for dim in range(sums.dim()) if dim != axis.dim]:
            sums = sums.sum(others, dtype=accumulation_dtype(sums.dtype))
        if len(sums) < axis.length:  # the rows of a shard
            first = first_row(tensor)
            sums = pad(sums, (first, axis.length - first - len(sums)))
        return sums.to(self.device, self.dtype)


def _local(tensor: Tensor) -> Tensor:
    local: Tensor = torch.atleast_1d(elements(tensor))
    return local


def _along(tensor: Tensor, dim: int, values: Tensor) -> Tensor:
    """View this rank's part of a vector so that it broadcasts along one dimension of a tensor."""
    local = _local(tensor)
    first = first_row(tensor) if is_sharded(tensor) and dim == 0 else 0
    shape = [length if each == dim else 1 for each, length in enumerate(local.shape)]
    return values.narrow(0, first, local.shape[dim]).to(local.device).view(shape)
