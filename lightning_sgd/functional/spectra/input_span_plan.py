"""Fit a measurement of input spans into a budget of operations and memory.

Operations are counted, not timed, so that all ranks and all measurements use the same layers and samples.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

# Always allowed, so that small models are measured in full: about a second on one CPU thread.
FREE_OPERATIONS = 1.5e10
FREE_BYTES = 64e6

ROWS_PER_INPUT = 32
"""A subsampled layer keeps this many input vectors per input dimension."""
WORKSPACE = 4
"""Temporary d × d matrices of one eigendecomposition."""


class LayerSize(NamedTuple):
    """What the cost of a layer depends on.

    Attributes:
        groups: Groups of a convolution; 1 for a linear layer.
        inputs: Input dimension d of a group.
        rows: Input vectors or patches per batch; 0 if unknown.
    """

    groups: int
    inputs: int
    rows: int

    @property
    def num_bytes(self) -> int:
        """The size of its Gram matrices."""
        return 8 * self.groups * self.inputs**2

    def operations(self, num_batches: float) -> float:
        """Count the multiply-adds of Gram matrices and eigenvectors, each twice because they are in float64."""
        return 2 * self.groups * self.inputs**2 * (num_batches * self.rows + 4 * self.inputs)


class SpanPlan(NamedTuple):
    """What a measurement covers.

    Attributes:
        num_batches: Batches per rank.
        fractions: Fraction of the input vectors to use, by index of each measured layer.
        undersampled: Layers that get fewer vectors than they have inputs: their span would only show the sample size.
        operations: Multiply-adds besides the forward passes.
        num_bytes: Peak memory of Gram matrices and decompositions.
    """

    num_batches: int
    fractions: dict[int, float]
    undersampled: list[int]
    operations: float
    num_bytes: int


def plan_spans(
    layers: Sequence[LayerSize],
    *,
    max_batches: int,
    epoch_batches: float,
    num_ranks: int,
    forward: float,
    max_steps: float,
    model_bytes: float,
) -> SpanPlan:
    """Reduce the batches, then subsample input vectors, then drop the most expensive layers, as far as necessary.

    Args:
        layers: The candidates.
        max_batches: Batches per rank that were asked for.
        epoch_batches: Batches per rank of the whole data set.
        num_ranks: Number of ranks.
        forward: Multiply-adds of one forward pass.
        max_steps: Budget in training steps; infinity also lifts the memory limit.
        model_bytes: Size of the model, which is the memory limit.
    """
    # A step costs three forward passes: one pays for batches, one for the algebra, and one is a margin.
    forward = max(forward, 1.0)
    budget = max(max_steps * forward, FREE_OPERATIONS)
    max_bytes = max(model_bytes, FREE_BYTES) if math.isfinite(max_steps) else math.inf
    num_batches = max(1, int(min(max_batches, epoch_batches, budget / forward)))
    rows = [layer.rows * num_batches * num_ranks for layer in layers]
    is_sample = num_batches < epoch_batches
    undersampled = [i for i, layer in enumerate(layers) if is_sample and 0 < rows[i] < layer.inputs]
    fractions = {i: 1.0 for i in range(len(layers)) if i not in undersampled}

    def operations(index: int) -> float:
        return layers[index].operations(num_batches * fractions[index])

    def num_bytes() -> int:
        sizes = [layers[index].num_bytes for index in fractions]
        return sum(sizes) + WORKSPACE * max(sizes, default=0)

    if sum(map(operations, fractions)) > budget:
        for index in fractions:
            fractions[index] = min(1.0, ROWS_PER_INPUT * layers[index].inputs / max(rows[index], 1))
    while sum(map(operations, fractions)) > budget or num_bytes() > max_bytes:
        del fractions[max(reversed(fractions), key=operations)]
    return SpanPlan(
        num_batches, fractions, undersampled, sum(map(operations, fractions)), num_bytes()
    )
