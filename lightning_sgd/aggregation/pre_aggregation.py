"""Linear maps of the rows before a rule; their matrices compose."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Literal, cast

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, is_finite_at_least
from lightning_sgd.aggregation._draws import Draws
from lightning_sgd.functional.robust.stacked_rows import (
    Rows,
    check_rows,
    column_blocks,
    combine,
    median_row,
    row_gram,
    squared_distances,
    squared_row_norms,
)


class PreAggregator(ABC):
    """A linear map of n rows to m rows that depends on their Gram matrix.

    Attributes:
        looks_at: The part of the Gram matrix that is needed. Distances allow to subtract any vector from all rows
            first; norms do not.
        keeps_workers: Whether row i of the result still belongs to worker i.
    """

    looks_at: Literal["distances", "norms", "nothing"] = "distances"
    keeps_workers: bool = True

    @abstractmethod
    def matrix(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Compute the map, of shape (m, n) in double precision.

        Args:
            gram: Inner products of the rows, of shape (n, n) in double precision.
            num_byzantine: How many rows may be faulty [f].
        """

    def num_rows(self, num_rows: int) -> int:
        """Return the number of mapped rows [m].

        Args:
            num_rows: Number of rows before [n].
        """
        return num_rows

    @torch.no_grad()
    def __call__(self, rows: Rows, num_byzantine: int = 0, *, out: Tensor | None = None) -> Tensor:
        """Map the rows, to shape (m, d).

        Args:
            rows: Finite matrix of shape (n, d), or n vectors of length d.
            num_byzantine: How many rows may be faulty [f].
            out: Output tensor of matching shape and dtype, which must not overlap the rows. By default a new tensor
                is allocated, which takes about as long as the computation.
        """
        rows = check_rows(rows)
        matrix = self.matrix(self._gram(rows), num_byzantine)
        shape = len(matrix), rows[0].numel()
        result = rows[0].new_empty(shape) if out is None else _checked(out, shape, rows[0].dtype)
        for columns, block in column_blocks(rows):
            # Blocks of half precision are converted for the product, so it cannot write to the result.
            if block.dtype == result.dtype:
                combine(matrix, block, out=result[:, columns])
            else:  # half precision
                result[:, columns] = combine(matrix, block)
        return result

    def _gram(self, rows: Rows) -> Tensor:
        """Compute the part of the Gram matrix that is needed."""
        if self.looks_at == "nothing":
            return torch.zeros(len(rows), len(rows), dtype=torch.float64)
        if self.looks_at == "norms":
            return squared_row_norms(rows).diag()
        _, first = next(column_blocks(rows))  # enough to see which row is not an outlier
        return row_gram(rows, median_row(squared_row_norms(first)))

    def state_dict(self) -> dict[str, object]:
        """Return the state that the next call depends on."""
        return {}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Restore what :meth:`state_dict` returned."""
        expect(not state, "state", "empty", dict(state), "It belongs to another pre-aggregation.")

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


class NNM(PreAggregator):
    r"""Nearest-neighbor mixing: replace each row with the mean of its n − f nearest rows, including itself.

    It improves rules that are sensitive to heterogeneous data, such as the median: κ becomes at most 8f/(n − f)·(κ +
    1). Before a :class:`GramRule` it adds no cost, because it only mixes the rule's weights.

    Cost: one Gram matrix, plus one n × n product per block of columns for a coordinate-wise rule.

    Example:
        >>> NNM()(torch.tensor([[0.0], [1.0], [9.0]]), num_byzantine=1).flatten()
        tensor([0.5000, 0.5000, 5.0000])

    Reference:
        Youssef Allouah et al. Fixing by Mixing: A Recipe for Optimal Byzantine ML under Heterogeneity. AISTATS 2023.
    """

    def matrix(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return weights of 1/(n − f) for each row's nearest rows. Ties go to the lower index."""
        num_nearest = len(gram) - num_byzantine
        distances = squared_distances(gram).fill_diagonal_(
            -1.0
        )  # itself first, whatever else is as near
        nearest = distances.argsort(dim=1, stable=True)[:, :num_nearest]
        return torch.zeros_like(gram).scatter_(1, nearest, 1 / num_nearest)


@check_arguments
class Bucketing(PreAggregator):
    """Average the rows in random buckets of ``bucket_size``, reshuffled on every call.

    The following rule receives ⌈n/s⌉ rows, of which f may still be faulty, so it requires ⌈n/s⌉ > 2f.

    Cost: nothing before a rule on the Gram matrix.

    Args:
        bucket_size: Rows per bucket [s]; the last one may hold fewer.
        seed: Random seed for shuffling. Must be the same on all ranks.

    Example:
        >>> Bucketing(bucket_size=2)(torch.tensor([[1.0], [2.0], [3.0], [4.0]])).mean()
        tensor(2.5000)

    Reference:
        Sai Praneeth Karimireddy, Lie He, Martin Jaggi. Byzantine-Robust Learning on Heterogeneous Datasets via
        Bucketing. ICLR 2022.
    """

    looks_at = "nothing"
    keeps_workers = False

    def __init__(self, bucket_size: int = 2, seed: int = 0) -> None:
        remedy = "Two is the usual choice."
        expect(bucket_size >= 1, "bucket_size", "at least 1", bucket_size, remedy)
        self.bucket_size = bucket_size
        self.draws = Draws(seed)

    def num_rows(self, num_rows: int) -> int:
        """Return ⌈n/s⌉."""
        return -(-num_rows // self.bucket_size)

    def matrix(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return, for each bucket, the reciprocal of its size in the columns of its members."""
        n = len(gram)
        # Seeded by the number of the call, so that all ranks draw the same buckets without a message.
        order = torch.randperm(n, generator=self.draws.next_generator())
        buckets = torch.split(order, self.bucket_size)
        matrix = torch.zeros(len(buckets), n, dtype=gram.dtype)
        for row, members in zip(matrix, buckets, strict=True):
            row[members] = 1 / len(members)
        return matrix

    def state_dict(self) -> dict[str, object]:
        """Return the number of calls."""
        return {"draws": self.draws.state_dict()}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self.draws.load_state_dict(cast("Mapping[str, int]", state["draws"]))

    def __repr__(self) -> str:
        return f"Bucketing(bucket_size={self.bucket_size})"


@check_arguments
class Clip(PreAggregator):
    r"""Clip each row's norm to ``radius``: :math:`x_i \min(1, c / \lVert x_i \rVert)`.

    Cost: norms; a Gram matrix where a rule comes after it.

    Args:
        radius: Maximum norm [c], in units of the unscaled gradients.

    Example:
        >>> Clip(radius=5.0)(torch.tensor([[3.0, 4.0], [6.0, 8.0]]))
        tensor([[3., 4.],
                [3., 4.]])
    """

    looks_at = "norms"

    def __init__(self, radius: float) -> None:
        fits = is_finite_at_least(radius, 0.0) and radius > 0
        expect(fits, "radius", "a positive number", radius, "Use ARC for an adaptive radius.")
        self.radius = radius

    def matrix(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return a diagonal matrix."""
        return _shortened(gram, self.radius)

    def __repr__(self) -> str:
        return f"Clip(radius={self.radius})"


class ARC(PreAggregator):
    """Adaptive robust clipping: clip the ⌊2f(n − f)/n⌋ largest row norms to the next largest.

    Cost: norms; a Gram matrix where a rule comes after it.

    Example:
        >>> ARC()(torch.tensor([[1.0], [2.0], [4.0], [64.0]]), num_byzantine=1).flatten()
        tensor([1., 2., 4., 4.])

    Reference:
        Youssef Allouah, Rachid Guerraoui, Nirupam Gupta, Ahmed Jellouli, Geovani Rizk, John Stephan. Adaptive Gradient
        Clipping for Robust Federated Learning. ICLR 2025.
    """

    looks_at = "norms"

    def matrix(self, gram: Tensor, num_byzantine: int) -> Tensor:
        """Return a diagonal matrix."""
        n = len(gram)
        # ⌊2(f/n)(n − f)⌋ in integer arithmetic: a floating-point product could fall just below one.
        num_clipped = 2 * num_byzantine * (n - num_byzantine) // n
        norms = gram.diagonal().sqrt().sort().values
        # The length of the longest row that is not clipped.
        return _shortened(gram, float(norms[n - num_clipped - 1]))


def _checked(out: Tensor, shape: tuple[int, int], dtype: torch.dtype) -> Tensor:
    found = tuple(out.shape), out.dtype
    expect(
        found == (shape, dtype),
        "out",
        f"of {shape} {dtype}",
        found,
        "Omit it to allocate a new tensor.",
    )
    return out


def _shortened(gram: Tensor, radius: float) -> Tensor:
    norms = gram.diagonal().sqrt()
    return torch.where(norms > radius, radius / norms, 1.0).diag()
