"""Choose the matrices that each measurement of a rank monitor covers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lightning_sgd.functional.spectra.weight_matrices import WeightMatrix


class Rotation:
    """Take matrices in turn, and skip those that have been frozen since they were last measured.

    Attributes:
        cursor: Index of the matrix whose turn is next.
        unchanged: Indices of the matrices to skip.
    """

    def __init__(self, cursor: int = 0, unchanged: Sequence[int] = ()) -> None:
        self.cursor, self.unchanged = cursor, set(unchanged)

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


def _work(matrix: WeightMatrix) -> int:
    return matrix.max_rank**2 * sum(matrix.shape)
