"""Choose the matrices that each measurement of a rank monitor covers, and estimate its cost.

The first and final measurements cover all matrices. If the budget is tight, those in between take layers in rotation,
down to about a quarter of the work. Means and heat map then use each layer's latest value, so they can lag.
``log_bound`` disables rotation.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from lightning_sgd.functional.spectra.spectral_stats import SpectralMeasures
from lightning_sgd.functional.spectra.weight_matrices import WeightMatrix

NEGLIGIBLE_WORK = 1e10
"""Operations that take less than a second, and are not worth a timing."""


class Rotation:
    """Take matrices in turn, and skip those that have been frozen since they were last measured.

    Attributes:
        cursor: Index of the matrix whose turn is next.
        unchanged: Indices of the matrices to skip.
    """

    def __init__(self, cursor: int = 0, unchanged: Sequence[int] = ()) -> None:
        self.cursor = cursor
        self.unchanged = set(unchanged)

    def take(self, matrices: Sequence[WeightMatrix], fraction: float = 1.0) -> list[int]:
        """Return the indices of the next matrices: about ``fraction`` of the work, and at least one."""
        indices = [index for index in range(len(matrices)) if index not in self.unchanged]
        if fraction >= 1:
            return indices
        budget = fraction * sum(_work(matrices[index]) for index in indices)
        taken: list[int] = []
        for index in sorted(indices, key=lambda index: index < self.cursor):
            budget -= _work(matrices[index])
            if taken and budget < 0:
                break
            taken.append(index)
            self.cursor = index + 1
        return taken

    def skip_frozen(self, matrices: Sequence[WeightMatrix], measured: Sequence[int]) -> None:
        """Skip from now on those of the measured matrices that are frozen."""
        self.unchanged |= {index for index in measured if not matrices[index].is_trainable}

    def resume_unfrozen(self, matrices: Sequence[WeightMatrix]) -> None:
        """Stop skipping the matrices that are trainable again."""
        self.unchanged = {index for index in self.unchanged if not matrices[index].is_trainable}

    def state_dict(self) -> dict[str, Any]:
        """Return the arguments that restore this rotation."""
        return {"cursor": self.cursor, "unchanged": sorted(self.unchanged)}


def estimate_cost(
    matrices: Sequence[WeightMatrix], measures: SpectralMeasures
) -> tuple[float, int]:
    """Estimate seconds (0 if negligible) and peak bytes of measuring all matrices; a collective if they are sharded."""
    # The largest matrix in float64 and its scaled copy, and three copies of the queued Gram matrices.
    largest = max(matrix.max_rank * max(matrix.shape) for matrix in matrices)
    squares = [matrix.max_rank**2 for matrix in matrices]
    num_bytes = 8 * (2 * largest + 3 * min(sum(squares), 2**24 + max(squares)))
    total = sum(map(_work, matrices))
    if total < NEGLIGIBLE_WORK:
        return 0.0, num_bytes
    typical = min(matrices, key=lambda matrix: abs(_work(matrix) - total / len(matrices)))
    begin = time.perf_counter()
    measures.of([typical.read_compact()])["frobenius_norm"].item()  # waits for the device
    return (time.perf_counter() - begin) * total / _work(typical), num_bytes


def _work(matrix: WeightMatrix) -> int:
    return matrix.max_rank**2 * sum(matrix.shape)
