"""Combine the values of several ranks so that a few wrong ones do not matter."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import TypeVar

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import block_size
from lightning_sgd.functional.robust.stacked_rows import largest_norm

BLOCK = 2**18
"""Columns at a time on a CPU."""

Value = TypeVar("Value", bound=Hashable)


def finite_median(rows: Tensor) -> Tensor:
    """Compute the median of the finite numbers of each column; of an even number the mean of the two middle ones.

    Args:
        rows: Values of each rank, of shape (n, …).

    Returns:
        Tensor of shape (…), NaN where no number is finite.

    Example:
        >>> finite_median(torch.tensor([[1.0, 1.0], [2.0, torch.nan], [4.0, 5.0], [torch.inf, 9.0]]))
        tensor([2., 5.])
    """
    flat = rows.reshape(len(rows), -1)
    # `nanquantile` refuses more than 2²⁴ numbers at once.
    blocks = flat.split(block_size(flat, len(flat), BLOCK), dim=1)
    parts = [x.where(x.isfinite(), torch.nan).nanquantile(0.5, dim=0) for x in blocks]
    return torch.cat(parts).view(rows.shape[1:])


def most_frequent(rows: Tensor) -> Tensor:
    """Return the most frequent value of each column, of equally frequent ones the smallest.

    Args:
        rows: Integers of each rank, of shape (n, …).

    Example:
        >>> most_frequent(torch.tensor([[3, 1], [3, 2], [9, 3]]))
        tensor([3, 1])
    """
    values: Tensor = rows.mode(dim=0).values
    return values


def is_majority(votes: Sequence[bool]) -> bool:
    """Return whether more than half of the votes are true.

    Example:
        >>> is_majority([True, True, False]), is_majority([True, False])
        (True, False)
    """
    return 2 * sum(votes) > len(votes)


def majority(values: Sequence[Value]) -> Value | None:
    """Return the value of more than half of the ranks; ``None`` if there is none.

    Example:
        >>> majority(["a", "b", "a"]), majority(["a", "b"])
        ('a', None)
    """
    value, count = Counter(values).most_common(1)[0]
    return value if 2 * count > len(values) else None


def worker_momentum(
    momentum: Tensor, gradient: Tensor, beta: float, scratch: Tensor | None = None
) -> Tensor:
    r"""Advance each worker's momentum in place, :math:`m \leftarrow \beta m + (1 - \beta) g`, and return it.

    A gradient that is not finite, or too large for inner products, does not change the momentum of its worker, and is
    returned in its place: otherwise a single overflow would stay in the momentum forever.

    Args:
        momentum: Momenta of shape (k, d).
        gradient: Gradients of the same shape.
        beta: Decay factor [β].
        scratch: Memory for a result that is not the momentum itself; it may be the gradient.

    Example:
        >>> momentum = torch.tensor([[1.0], [1.0]])
        >>> worker_momentum(momentum, torch.tensor([[2.0], [torch.inf]]), beta=0.9)
        tensor([[1.1000],
                [   inf]])
        >>> momentum
        tensor([[1.1000],
                [1.0000]])
    """
    dtype = torch.promote_types(gradient.dtype, torch.float32)
    finite = torch.linalg.vector_norm(gradient, 2, 1, True, dtype=dtype) <= largest_norm(dtype)
    if gradient.is_cpu and finite.all():  # elsewhere the check would wait for the device
        return momentum.lerp_(gradient, 1 - beta)
    sent = torch.empty_like(gradient) if scratch is None else scratch
    size = block_size(gradient, len(gradient), BLOCK)
    for old, new, out in zip(*(x.split(size, 1) for x in (momentum, gradient, sent)), strict=True):
        torch.where(finite, old.lerp(new, 1 - beta), old, out=old)
        torch.where(finite, old, new, out=out)
    return sent
