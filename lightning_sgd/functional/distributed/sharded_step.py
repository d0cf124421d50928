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

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

Pair = tuple[Tensor, Tensor]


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
        matrix = torch.zeros(self.num_ranks, self.row_size, dtype=dtype, device=device)
        blocks = matrix.split(self._widths, dim=1)
        pairs = [
            pair
            for block, tensor in zip(blocks, tensors, strict=True)
            if tensor is not None
            for pair in _pairs(block, tensor.reshape(-1))
        ]
        _copy(pairs)
        return matrix

    @torch.no_grad()
    def unpack(self, matrix: Tensor, tensors: Sequence[Tensor]) -> None:
        """Copy a matrix into tensors.

        Args:
            matrix: Tensor of shape (n, s).
            tensors: Of any strides.
        """
        # Only of a contiguous tensor is there a flat view; the others get their content by a copy.
        flat = [x.view(-1) if x.is_contiguous() else x.new_empty(x.numel()) for x in tensors]
        blocks = matrix.split(self._widths, dim=1)
        found = (_pairs(block, x) for block, x in zip(blocks, flat, strict=True))
        _copy([(x, part) for pairs in found for part, x in pairs])
        for tensor, content in zip(tensors, flat, strict=True):
            if not tensor.is_contiguous():
                tensor.copy_(content.view(tensor.shape))

    def slices_of(self, tensors: Sequence[Tensor], rank: int) -> list[Tensor]:
        """Return the slices of a rank, of the tensors themselves; views where these are contiguous."""
        found = []
        for tensor in tensors:
            begin, end = slice_bounds(tensor.numel(), rank, self.num_ranks)
            found.append(tensor.detach().reshape(-1)[begin:end])
        return found

    def views(self, row: Tensor, rank: int) -> list[Tensor]:
        """Return the slices in the row of a rank, without the padding behind the shorter ones."""
        lengths = []
        for size in self._sizes:
            begin, end = slice_bounds(size, rank, self.num_ranks)
            lengths.append(end - begin)
        parts = row.split(self._widths)
        return [part[:length] for part, length in zip(parts, lengths, strict=True)]


def _pairs(block: Tensor, flat: Tensor) -> Iterator[Pair]:
    """Pair the parts of a block of shape (n, width) with those of the vector of which it has the slices."""
    width = block.shape[1]
    # Two copies for each tensor, however many ranks there are: all full slices, and the shorter one.
    num_full = len(flat) // width if width else 0
    if num_full:
        yield block[:num_full], flat[: num_full * width].view(num_full, width)
    if num_full * width < len(flat):
        rest = flat[num_full * width :]
        yield block[num_full, : len(rest)], rest


def _copy(pairs: Sequence[Pair]) -> None:
    if pairs:
        into, source = zip(*pairs, strict=True)
        torch._foreach_copy_(list(into), list(source))
