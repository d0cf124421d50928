r"""Batch sizes that double: nearly as few serial steps as gradient descent, for as many samples as SGD.

With the critical batch size b and t steps in each phase, phase l = 1, …, E takes batches of 2^(l − 1)·b. One more phase
takes half of all samples, in t batches of n/(2t), and averages the second half of its iterates:

    E = log₂(n/(bt)) − 1,     samples bt(2^E − 1) + n/2 ≤ n,     serial steps t·log₂(n/(bt)).

Each phase has the learning rate of its own batch size.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd.functional.step_size.least_squares import (
    LeastSquaresConstants,
    critical_batch_size,
    max_learning_rate,
)


@dataclass(frozen=True, slots=True)
class BatchSizePhase:
    """A training phase with a constant batch size.

    Attributes:
        start: Number of steps before this phase.
        num_steps: Number of steps in this phase [t].
        batch_size: Global batch size, summed over ranks.
        lr: Learning rate, half the maximum for this batch size [γ].
        average_from: Step after which iterates are averaged; ``None`` if the phase returns its last iterate.
    """

    start: int
    num_steps: int
    batch_size: int
    lr: float
    average_from: int | None = None


@check_arguments
def doubling_plan(
    constants: LeastSquaresConstants,
    num_samples: int,
    *,
    multiplier: float = 24.0,
    well_specified: bool = False,
) -> list[BatchSizePhase]:
    r"""Compute a batch size doubling schedule for SGD on least squares.

    Args:
        constants: Constants of the least-squares problem.
        num_samples: Total number of training samples [n].
        multiplier: Steps per phase in units of κ·ln κ; the theorem requires 24, which is conservative.
        well_specified: Assume ρ = 1. Small samples greatly overestimate ρ.

    Raises:
        ValueError: If there are too few samples for one phase, or ``multiplier`` is not positive.

    Example:
        >>> constants = LeastSquaresConstants(R2=4.95, norm_h=1.0, mu=0.5, rho_m=1.0, sigma2_mle=0.04, rank=4)
        >>> [(phase.start, phase.batch_size) for phase in doubling_plan(constants, 26_112)]
        [(0, 6), (34, 12), (68, 24), (102, 48), (136, 96), (170, 192), (204, 384)]
    """
    remedy = "The theorem requires 24."
    expect(multiplier > 0, "multiplier", "above 0", multiplier, remedy)
    first = math.ceil(critical_batch_size(constants, well_specified=well_specified))
    kappa = constants.kappa
    num_steps = max(2, math.ceil(multiplier * kappa * math.log(kappa)))
    needed = 2 * first * num_steps
    remedy = "Lower `multiplier`, or use a constant batch size."
    expect(num_samples >= needed, "num_samples", f"at least {needed}", num_samples, remedy)
    num_doubled = int(math.log2(num_samples / (first * num_steps))) - 1
    sizes = [first * 2**phase for phase in range(num_doubled)]
    sizes.append(num_samples // (2 * num_steps))

    def phase(index: int) -> BatchSizePhase:
        start = index * num_steps
        size = sizes[index]
        lr = max_learning_rate(constants, size, well_specified=well_specified) / 2
        is_last = index == num_doubled
        return BatchSizePhase(
            start, num_steps, size, lr, start + num_steps // 2 if is_last else None
        )

    return [phase(index) for index in range(len(sizes))]
