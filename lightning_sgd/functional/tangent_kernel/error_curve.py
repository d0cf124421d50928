"""How gradient descent will shrink a residual, between two proved bounds, from a few products with the kernel.

With steps of a constant size η on a model that is linear in its parameters, the residual r_0 becomes

    ‖r_t‖² = ‖r_0‖² ∫ (1 − η λ)^{2t} dμ(λ),

where μ gives each eigenvalue λ of the kernel the fraction of ‖r_0‖² in its eigenspace. k steps of Lanczos from
r_0 give the quadrature rules of μ, without eigenvectors of the kernel [Golub and Meurant, 1994]:

* Gauss: nodes are the eigenvalues of T_k, weights the squared first entries of its eigenvectors. Its error has the sign
  of an even derivative of (1 − η λ)^{2t}, which is never negative: a lower bound for every t, and exact for t < k.
* Gauss–Radau, with a further node at λ = 0, where nothing is ever learned. Its error has the sign of an odd derivative:
  an upper bound as long as η λ ≤ 1 for all eigenvalues.
* Gauss–Lobatto, with further nodes at 0 and 2/η, beyond which a step diverges: an upper bound for η λ ≤ 2.

Which of the last two applies depends on the largest eigenvalue, which k steps give from below only. It is estimated
with a margin; the upper bound is proved as long as the eigenvalue is within it.

With momentum μ the two last residuals matter. Each direction shrinks by the modulus of the larger root of
z² − (1 + μ − η λ) z + μ in a step, once it is under way; the rules are the same, and approximate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_switch,
    expect_whole,
    is_finite_at_least,
)
from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.functional.tangent_kernel.lanczos import Lanczos, tridiagonal
from lightning_sgd.functional.tangent_kernel.operator import SymmetricOperator

MARGIN = 3
"""Of the largest eigenvalue found, in units of its residual: that bounds the distance to some eigenvalue, not to the
largest one."""


@check_arguments
@dataclass(frozen=True, slots=True)
class DescentStep:
    """The gradient descent hyperparameters that determine the convergence rate along each eigendirection.

    Attributes:
        lr: Learning rate [η].
        momentum: Momentum factor [μ].
        nesterov: Whether to use Nesterov momentum.
    """

    lr: float
    momentum: float = 0.0
    nesterov: bool = False

    def __post_init__(self) -> None:
        """Validate the arguments."""
        expect(is_finite_at_least(self.lr, 0), "lr", "a number ≥ 0", self.lr, "Try 0.1.")
        is_share = is_finite_at_least(self.momentum, 0) and self.momentum < 1
        expect(is_share, "momentum", "in [0, 1)", self.momentum, "0 is plain gradient descent.")
        expect_switch(self.nesterov, "nesterov")

    def factors(self, eigenvalues: Tensor) -> Tensor:
        """Compute the per-step contraction factor of each eigendirection; above 1 it diverges.

        Example:
            >>> DescentStep(0.5).factors(torch.tensor([0.0, 1.0, 2.0, 6.0]))
            tensor([1.0000, 0.5000, 0.0000, 2.0000])
        """
        plain = 1 - self.lr * eigenvalues
        mu = self.momentum
        # The roots of z² − total·z + product.
        total = (1 + mu) * plain if self.nesterov else plain + mu
        product = mu * plain if self.nesterov else torch.full_like(plain, mu)
        discriminant = total**2 - 4 * product
        real = (total.abs() + discriminant.clamp(min=0).sqrt()) / 2
        return torch.where(discriminant < 0, product.clamp(min=0).sqrt(), real)

    @property
    def limit(self) -> float:
        """The stability limit of ``lr`` · λ: 2 without momentum."""
        mu = self.momentum
        return 2 * (1 + mu) / (1 + 2 * mu) if self.nesterov else 2 * (1 + mu)


@dataclass(frozen=True, slots=True)
class ErrorCurve:
    """The predicted decay of a residual under gradient descent with a fixed kernel.

    Attributes:
        squared_norm: Squared norm of the current residual.
        diagonal: Diagonal of the Lanczos tridiagonal matrix, with the residual as starting vector [α].
        off_diagonal: Its off-diagonal, followed by the next Lanczos coefficient [β].
    """

    squared_norm: float
    diagonal: tuple[float, ...]
    off_diagonal: tuple[float, ...]

    @staticmethod
    def measure(
        operator: SymmetricOperator, residual: Tensor, num_products: int = 20
    ) -> ErrorCurve:
        """Run Lanczos from a residual.

        Args:
            operator: The kernel, shape (n, n).
            residual: Shape (n,).
            num_products: Number of kernel-vector products [k]; more tighten the bounds for later steps.

        Raises:
            ValueError: If an argument is out of range.

        Example:
            >>> kernel = torch.diag(torch.tensor([1.0, 0.1], dtype=torch.float64))
            >>> curve = ErrorCurve.measure(kernel, torch.tensor([3.0, 1.0], dtype=torch.float64))
            >>> low, high = curve.bounds([0, 1, 10], DescentStep(lr=1.0))
            >>> low  # (1 − 0.1)² = 0.81 of what is in the slow direction
            tensor([10.0000,  0.8100,  0.1216], dtype=torch.float64)
        """
        expect_whole(num_products, 1, "num_products", "The default is 20.")
        wide = residual.to(widest_dtype(residual.device))
        squared_norm = float(wide @ wide)
        if squared_norm == 0 or not math.isfinite(squared_norm):
            return ErrorCurve(squared_norm, (0.0,), (0.0,))
        run = Lanczos(operator, wide, num_products)
        while not run.is_done:
            run.step()
        return ErrorCurve(squared_norm, tuple(run.diagonal), tuple(run.off_diagonal))

    @property
    def largest_eigenvalue(self) -> float:
        """A lower bound on the largest eigenvalue of the kernel; NaN if the residual is zero."""
        is_known = 0 < self.squared_norm < math.inf
        return float(self.spectrum()[0][-1]) if is_known else math.nan

    def spectrum(self) -> tuple[Tensor, Tensor]:
        """Return the eigenvalues in ascending order, and the fraction of the residual along each."""
        return _rule(self.diagonal, self.off_diagonal[:-1])

    def bounds(self, num_steps: Sequence[float], step: DescentStep) -> tuple[Tensor, Tensor]:
        """Return lower and upper bounds on the squared residual norm after each given number of steps.

        The upper bound is infinite if some direction diverges.
        """
        times = torch.tensor(num_steps, dtype=torch.float64)
        lower = _integral(*self.spectrum(), times, step)
        if self.off_diagonal[-1] == 0:  # every direction is known
            return self.squared_norm * lower, self.squared_norm * lower
        if step.lr * self.largest_eigenvalue > step.limit:
            return self.squared_norm * lower, torch.full_like(lower, math.inf)
        upper = _integral(*self._upper_rule(step), times, step).clamp(max=1)
        # Both are exact for a few steps, where rounding may exchange them.
        return self.squared_norm * lower, self.squared_norm * torch.maximum(lower, upper)

    def learned(self, num_steps: float, step: DescentStep) -> tuple[float, float]:
        """Bound the fraction of the residual fitted in the given number of steps; NaN if the residual is zero."""
        if not 0 < self.squared_norm < math.inf:
            return math.nan, math.nan
        if not num_steps:  # without the rounding of a sum
            return 0.0, 0.0
        low, high = self.bounds([num_steps], step)
        return 1 - float(high) / self.squared_norm, 1 - float(low) / self.squared_norm

    def state_dict(self) -> dict[str, Any]:
        """Return the curve as numbers and lists."""
        return {
            name: list(value) if isinstance(value, tuple) else value
            for name, value in asdict(self).items()
        }

    @staticmethod
    def from_state(state_dict: Mapping[str, Any]) -> ErrorCurve:
        """Restore what :meth:`state_dict` returned."""
        norm, *diagonals = (state_dict[name] for name in ErrorCurve.__slots__)
        return ErrorCurve(norm, *map(tuple, diagonals))

    def _upper_rule(self, step: DescentStep) -> tuple[Tensor, Tensor]:
        """Return the quadrature rule of the upper bound."""
        at_zero = 1 / self._last_pivot(0.0)
        if step.momentum or step.lr * self._largest_possible() <= 1:
            last = self.off_diagonal[-1]
            return _rule((*self.diagonal, last**2 * at_zero), self.off_diagonal)
        # A little beyond, because an eigenvalue that lies there exactly would make the equations singular.
        end = 2 / step.lr * (1 + 1e-8)
        square = end / (at_zero - 1 / self._last_pivot(end))
        off_diagonal = (*self.off_diagonal[:-1], math.sqrt(square))
        return _rule((*self.diagonal, square * at_zero), off_diagonal)

    def _largest_possible(self) -> float:
        """Estimate how large the largest eigenvalue may be, with a margin for what few products have not shown."""
        values, vectors = torch.linalg.eigh(
            tridiagonal(list(self.diagonal), list(self.off_diagonal[:-1]))
        )
        return float(values[-1] + MARGIN * self.off_diagonal[-1] * vectors[-1, -1].abs())

    def _last_pivot(self, shift: float) -> float:
        """Return the last pivot of T − shift · I, whose inverse is the last entry of the inverse matrix."""
        pivot = self.diagonal[0] - shift
        for alpha, beta in zip(self.diagonal[1:], self.off_diagonal, strict=False):
            pivot = alpha - shift - beta**2 / _not_zero(pivot)
        return _not_zero(pivot)


def _rule(diagonal: Sequence[float], off_diagonal: Sequence[float]) -> tuple[Tensor, Tensor]:
    """Return nodes, ascending, and weights, which add up to 1."""
    nodes, vectors = torch.linalg.eigh(tridiagonal(list(diagonal), list(off_diagonal)))
    return nodes.clamp(min=0), vectors[0] ** 2


def _integral(nodes: Tensor, weights: Tensor, times: Tensor, step: DescentStep) -> Tensor:
    return step.factors(nodes) ** (2 * times[:, None]) @ weights


def _not_zero(pivot: float) -> float:
    # Rounding, where the matrix is singular.
    tiny = 1e-300
    return pivot if abs(pivot) > tiny else tiny
