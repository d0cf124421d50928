"""The part of a draw that does not depend on scores, computed for several batches at a time."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from lightning_sgd.sampling.sum_tree import Floats, Indices, stratify

# Limits of what is computed at a time; beyond them it saves no more.
_MAX_BATCHES = 32
_MAX_NUMBERS = 8192


class DrawNumbers:
    """Supply the random numbers of draws; they and the state are the same as if they were made batch by batch.

    A training step evicts the code of array operations from the caches of the processor. So the first call of each
    takes many times as long as the next, and the numbers of many batches cost little more than those of one.

    Args:
        num_samples: Size of the data set [N].
    """

    def __init__(self, num_samples: int, seed: int) -> None:
        self.num_samples = num_samples
        self._generator = torch.Generator().manual_seed(seed)
        self._settings = (0, False, 0.0)
        # With the state of the generator before each; the next batch is the last in the list.
        self._ahead: list[tuple[Tensor, Indices, Indices, Floats]] = []

    def take(self, num: int, stratified: bool, mix: float) -> tuple[Indices, Indices, Floats]:
        """Draw the uniform part of the next batch, and numbers for the rest.

        Args:
            num: Size of the batch.
            stratified: Take one number from each of equal parts of [0, 1), in random order.
            mix: Fraction of draws that are uniform [λ].

        Returns:
            The indices of the batch; the positions in it that are still to be drawn by priority; and a number in
            [0, 1 − λ) for each of these.
        """
        if self._settings != (num, stratified, mix):
            self._settings = num, stratified, mix
            self.set_state(self.get_state())
        if not self._ahead:
            self._compute()
        return self._ahead.pop()[1:]

    def get_state(self) -> Tensor:
        """Return the state of the generator after the batches that were taken."""
        return self._ahead[-1][0] if self._ahead else self._generator.get_state()

    def set_state(self, state: Tensor) -> None:
        """Restore a state of the generator."""
        self._generator.set_state(state)
        self._ahead = []

    def _compute(self) -> None:
        num, stratified, mix = self._settings
        generator = self._generator
        states = []
        rows = []
        orders = []
        for _ in range(max(1, min(_MAX_BATCHES, _MAX_NUMBERS // num))):
            states.append(generator.get_state())
            rows.append(torch.rand(num, generator=generator, dtype=torch.float64))
            if stratified:
                orders.append(torch.randperm(num, generator=generator))
        numbers = torch.stack(rows).numpy()
        if stratified:
            numbers = np.take_along_axis(stratify(numbers), torch.stack(orders).numpy(), axis=1)
        uniform = (numbers * (self.num_samples / mix if mix else 0.0)).astype(np.int64)
        uniform = np.minimum(uniform, self.num_samples - 1)  # rounding may come to one more
        for state, indices, rest in zip(states, uniform, numbers - mix, strict=True):
            (positions,) = (rest >= 0).nonzero()
            self._ahead.append((state, indices, positions, rest[positions]))
        self._ahead.reverse()
