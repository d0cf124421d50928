"""Lanczos: what a symmetric positive semidefinite matrix does to one vector, from products with vectors alone.

Started at q_1 = b / ‖b‖, k steps give orthonormal q_1, …, q_k and a tridiagonal matrix T_k with diagonal α and second
diagonal β. The eigenvalues of T_k approach those of the matrix from inside, the outermost ones first, and functions of
the matrix are approached on b by those of T_k. Every new vector is made orthogonal to all earlier ones, twice: without
that, copies of eigenvalues appear that have converged.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect, expect_whole
from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.functional.tangent_kernel.operator import SymmetricOperator

STRIDE = 5
"""Steps between two examinations of eigenvalues."""


class Lanczos:
    """The recursion, to be continued step by step.

    Memory: ``max_steps`` vectors in float64.

    Attributes:
        diagonal: Of the tridiagonal matrix [α].
        off_diagonal: Its second diagonal, and last the length of what the next step starts from [β]; 0 once nothing is
            left: then the vectors span all that products of the matrix with the start can reach.
    """

    def __init__(
        self,
        operator: SymmetricOperator,
        start: Tensor,
        max_steps: int,
        away_from: Tensor | None = None,
    ) -> None:
        """Begin at a vector; ``away_from`` are orthonormal rows to whose complement the matrix is restricted."""
        self._operator = for_dtype(operator, start.dtype)
        self._locked = away_from
        self._vectors = start.new_zeros(min(max_steps, len(start)), len(start))
        self._next = start / start.norm()
        self.diagonal: list[float] = []
        self.off_diagonal: list[float] = []

    @property
    def is_done(self) -> bool:
        """Whether there is no further step."""
        num = len(self.diagonal)
        return num == len(self._vectors) or (num > 0 and self.off_diagonal[-1] == 0)

    def step(self) -> None:
        """Take one product with the matrix."""
        num = len(self.diagonal)
        self._vectors[num] = self._next
        rest = self._operator @ self._next
        self.diagonal.append(float(rest @ self._next))
        for _ in range(2):
            for basis in (self._vectors[: num + 1], self._locked):
                if basis is not None:
                    rest = rest - basis.mT @ (basis @ rest)
        length = float(rest.norm())
        # What is shorter is rounding, in which there is no direction to go on with.
        rounding = len(rest) * torch.finfo(rest.dtype).eps
        if length <= rounding * max(map(abs, self.diagonal)):
            length = 0.0
        else:
            self._next = rest / length
        self.off_diagonal.append(length)

    def eigenpairs(self) -> tuple[Tensor, Tensor, Tensor]:
        """Return approximate eigenvalues, descending, their eigenvectors in rows, and how far each may be off."""
        values, parts = torch.linalg.eigh(tridiagonal(self.diagonal, self.off_diagonal[:-1]))
        errors = self.off_diagonal[-1] * parts[-1].abs()
        basis = self._vectors[: len(values)]
        vectors = parts.to(basis).mT.flip(0) @ basis
        return values.flip(0), vectors, errors.flip(0)


def tridiagonal(diagonal: list[float], off_diagonal: list[float]) -> Tensor:
    """Return a symmetric tridiagonal matrix, on the CPU in float64."""
    main, second = (torch.tensor(x, dtype=torch.float64) for x in (diagonal, off_diagonal))
    return torch.diag(main) + torch.diag(second, 1) + torch.diag(second, -1)


def lanczos_topk(
    operator: SymmetricOperator,
    k: int,
    tol: float = 1e-4,
    max_steps: int | None = None,
    seed: int = 0,
) -> tuple[Tensor, Tensor]:
    """Compute the top k eigenpairs with the Lanczos method, using only matrix-vector products.

    A Lanczos run finds one eigenvector per distinct eigenvalue. To recover multiplicities, the method restarts in the
    orthogonal complement of the vectors found until no larger eigenvalue appears.

    Cost: about 2 to 4 ``k`` products, more for repeated eigenvalues; memory for ``max_steps`` vectors.

    Args:
        operator: A symmetric positive semidefinite matrix, or a :class:`TangentKernelOperator`.
        k: Number of eigenvalues.
        tol: Largest ‖A v − λ v‖ of a pair, relative to the largest eigenvalue. The error of a single eigenvalue is
            about the square of this.
        max_steps: Maximum number of products per run; ``max(10 * k, 100)`` by default.
        seed: Random seed for the starting vectors.

    Returns:
        The eigenvalues, descending, shape (k,), and orthonormal eigenvectors in columns, shape (n, k), in float64.

    Raises:
        ValueError: If an argument is out of range, or a run has not converged after ``max_steps``.

    Example:
        >>> values, vectors = lanczos_topk(torch.diag(torch.tensor([1.0, 5.0, 2.0, 5.0])), k=3)
        >>> [round(value, 3) for value in values.tolist()]
        [5.0, 5.0, 2.0]
    """
    size = operator.shape[0]
    shape = tuple(operator.shape)
    expect(
        shape == (size, size), "operator", "square", Words(f"a shape of {shape}"), "Try A.T @ A."
    )
    expect_whole(k, 1, "k", "Try 20.")
    expect(k <= size, "k", f"at most {size}, the size of the operator", k, "Reduce `k`.")
    expect(0 < tol < 1, "tol", "in (0, 1)", tol, "The default is 1e-4.")
    limit = max(10 * k, 100) if max_steps is None else max_steps
    expect_whole(limit, k, "max_steps", "By default it is 10 `k`, and at least 100.")
    generator = torch.Generator().manual_seed(seed)
    dtype = widest_dtype(operator.device)
    values = torch.zeros(0, dtype=torch.float64)
    vectors = torch.zeros(0, size, dtype=dtype, device=operator.device)
    # Every run finds the largest eigenvalue that is left, at least, so that there is nothing new after `k` more.
    for _ in range(k + 1):
        start = torch.randn(size, generator=generator, dtype=torch.float64).to(vectors)
        start = start - vectors.mT @ (vectors @ start)
        run = Lanczos(operator, start, min(limit, size - len(vectors)), away_from=vectors)
        least = -math.inf
        if len(values) == k:
            # What exceeds the last one by more than rounding.
            least = float(values[-1] + tol**2 * values[0])
        found, new = _pairs_above(run, least, k, tol)
        order = torch.cat([values, found]).argsort(descending=True, stable=True)[:k]
        values = torch.cat([values, found])[order]
        vectors = torch.cat([vectors, new])[order.to(vectors.device)]
        if not len(found) or len(vectors) == size:
            break
    return values.to(vectors), vectors.mT


def for_dtype(operator: SymmetricOperator, dtype: torch.dtype) -> SymmetricOperator:
    """Let a matrix multiply vectors of another dtype, as all other operators do."""
    return operator.to(dtype) if isinstance(operator, Tensor) else operator


def _pairs_above(run: Lanczos, least: float, k: int, tol: float) -> tuple[Tensor, Tensor]:
    """Continue a run until its ``k`` largest eigenvalues above a limit have converged, or there are none."""
    is_known = False
    while not is_known:
        remedy = "Increase `max_steps` or `tol`."
        expect(not run.is_done, "max_steps", "enough to converge", len(run.diagonal), remedy)
        for _ in range(STRIDE):
            if not run.is_done:
                run.step()
        is_finite = math.isfinite(run.off_diagonal[-1])
        remedy = "Check the weights and inputs."
        expect(is_finite, "operator", "finite", Words("NaN or Inf"), remedy)
        values, vectors, errors = (pairs[:k] for pairs in run.eigenpairs())
        is_above = values > least
        # If none is, then the largest must have converged, for it may still grow.
        num = max(int(is_above.sum()), 1)
        has_all = len(values) == k or least > -math.inf
        is_known = has_all and bool((errors[:num] <= tol * values[:num]).all())
        is_known = is_known or run.off_diagonal[-1] == 0
    return values[is_above], vectors[is_above.to(vectors.device)]
