r"""Data parallelism in which each rank steps one slice of the parameters, and keeps the optimizer state of that alone.

Each of n ranks has all parameters w and a gradient :math:`g_j` of its own. With :math:`x^{(i)}` for the i-th slice of a
vector, and an optimizer that treats every coordinate alone, rank i computes

.. math::
    \bar g^{(i)} = \frac1n \sum_j g_j^{(i)}, \qquad
    w^{(i)}, s^{(i)} \leftarrow \mathrm{step}\big(w^{(i)}, s^{(i)}, \bar g^{(i)}\big),

and all ranks gather the slices of w. A reduce-scatter and an all-gather send as many bytes as the all-reduce of the
gradients that they replace. A norm or an inner product of whole vectors, which some optimizers need, too, is the sum
over the ranks of that of their slices.

Every tensor is cut alone, in the order of its elements, into n slices of ⌈p/n⌉ of its p elements; the last ones may be
shorter or empty. So the slices of a tensor stay where they are when others are added.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import foreach_copy_


def slice_bounds(size: int, rank: int, num_ranks: int) -> tuple[int, int]:
    """Return where the slice of a rank begins and ends.

    Args:
        size: Number of elements of the tensor [p].
        rank: The rank.
        num_ranks: Number of slices [n].

    Example:
        >>> [slice_bounds(10, rank, 4) for rank in range(4)]
        [(0, 3), (3, 6), (6, 9), (9, 10)]
    """
    width = -(-size // num_ranks)
    return min(rank * width, size), min((rank + 1) * width, size)


def cut(tensor: Tensor, shape: torch.Size, rank: int, num_ranks: int) -> Tensor:
    """Return a copy of the slice of a rank.

    Args:
        tensor: Of this shape, which further dimensions may precede.
        shape: Shape of what is cut.
        rank: The rank.
        num_ranks: Number of slices.

    Returns:
        Tensor with one dimension in the place of those of ``shape``.

    Example:
        >>> cut(torch.arange(6).view(2, 3), torch.Size([3]), rank=0, num_ranks=2)
        tensor([[0, 1],
                [3, 4]])
    """
    begin, end = slice_bounds(shape.numel(), rank, num_ranks)
    before = tensor.shape[: tensor.ndim - len(shape)]
    return tensor.reshape(*before, shape.numel())[..., begin:end].clone()


def join(slices: Sequence[Tensor], shape: torch.Size) -> Tensor:
    """Return the tensor of which these are the slices, in order of rank: undo :func:`cut`."""
    whole = torch.cat(list(slices), dim=-1)
    return whole.view((*whole.shape[:-1], *shape))


class SliceTable:
    """Places of the slices of some tensors in a matrix whose i-th row belongs to rank i.

    Args:
        shapes: Shapes of the tensors.
        num_ranks: Number of rows [n].

    Attributes:
        row_size: Number of columns [s].

    Example:
        >>> table = SliceTable([torch.Size([3]), torch.Size([2])], num_ranks=2)
        >>> table.pack([torch.tensor([1.0, 2.0, 3.0]), torch.tensor([4.0, 5.0])])
        tensor([[1., 2., 4.],
                [3., 0., 5.]])
    """

    def __init__(self, shapes: Sequence[torch.Size], num_ranks: int) -> None:
        self.num_ranks = num_ranks
        self._sizes = [shape.numel() for shape in shapes]
        self._widths = [-(-size // num_ranks) for size in self._sizes]
        self.row_size = sum(self._widths)

    @torch.no_grad()
    def pack(
        self,
        tensors: Sequence[Tensor | None],
        dtype: torch.dtype = torch.float32,
        device: torch.device | None = None,
    ) -> Tensor:
        """Copy tensors into a new matrix, with zeros for what is missing.

        Returns:
            Tensor of shape (n, s).
        """
        is_full = sum(self._sizes) == self.num_ranks * self.row_size and all(
            x is not None for x in tensors
        )
        make = torch.empty if is_full else torch.zeros
        matrix = make(self.num_ranks, self.row_size, dtype=dtype, device=device)
        foreach_copy_(self._places(matrix, tensors), self.parts_of(tensors))
        return matrix

    @torch.no_grad()
    def unpack(
        self, matrix: Tensor, tensors: Sequence[Tensor], *, parts: list[Tensor] | None = None
    ) -> None:
        """Copy a matrix into tensors.

        Args:
            matrix: Tensor of shape (n, s).
            tensors: Of any strides.
            parts: What :meth:`parts_of` has returned for the tensors, if all are contiguous.
        """
        if parts is not None:
            foreach_copy_(parts, self._places(matrix, tensors))
            return
        # Only of a contiguous tensor is there a flat view; the others get their content by a copy.
        dense = [x if x.is_contiguous() else x.new_empty(x.shape) for x in tensors]
        foreach_copy_(self.parts_of(dense), self._places(matrix, tensors))
        for tensor, content in zip(tensors, dense, strict=True):
            if content is not tensor:
                tensor.copy_(content)

    def parts_of(self, tensors: Sequence[Tensor | None]) -> list[Tensor]:
        """Return of each tensor the full slices as one matrix, and any shorter one; views where it is contiguous."""
        parts = []
        for tensor, size, width in zip(tensors, self._sizes, self._widths, strict=True):
            if tensor is None or not size:
                continue
            if rest := size % width:
                full, last = tensor.reshape(-1).split_with_sizes([size - rest, rest])
                parts += [full.view(-1, width), last]
            else:
                parts.append(tensor.reshape(-1, width))
        return parts

    def _places(self, matrix: Tensor, tensors: Sequence[Tensor | None]) -> list[Tensor]:
        """Return the views of a matrix that belong to :meth:`parts_of`."""
        places = []
        blocks = matrix.split_with_sizes(self._widths, dim=1)
        for tensor, block, size, width in zip(
            tensors, blocks, self._sizes, self._widths, strict=True
        ):
            if tensor is not None and size:
                num_full, rest = divmod(size, width)
                places.append(block if num_full == self.num_ranks else block[:num_full])
                if rest:
                    places.append(block[num_full, :rest])
        return places

    def slices_of(self, tensors: Sequence[Tensor], rank: int) -> list[Tensor]:
        """Return the slices of a rank, of the tensors themselves; views where these are contiguous."""
        found = []
        for tensor in tensors:
            begin, end = slice_bounds(tensor.numel(), rank, self.num_ranks)
            found.append(tensor.detach().reshape(-1)[begin:end])
        return found

    def views(self, row: Tensor, rank: int) -> list[Tensor]:
        """Return the slices in the row of a rank, without the padding behind the shorter ones."""
        parts = zip(row.split_with_sizes(self._widths), self._sizes, self._widths, strict=True)
        return [
            part if (rank + 1) * width <= size else part[: max(0, size - rank * width)]
            for part, size, width in parts
        ]

    @torch.no_grad()
    def row_of(self, slices: Sequence[Tensor]) -> Tensor:
        """Return the row of which these are the :meth:`views`, in the widest of their dtypes."""
        parts = []
        zeros = slices[0].new_zeros(self.num_ranks)
        for piece, width in zip(slices, self._widths, strict=True):
            parts += [piece, zeros[:missing]] if (missing := width - piece.numel()) else [piece]
        dtype = reduce(torch.promote_types, {piece.dtype for piece in slices})
        # `out` is exempt from autocast.
        return torch.cat(parts, out=zeros.new_empty(self.row_size, dtype=dtype))
