"""Weights of the ranks' votes, which follow their agreement with earlier outcomes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import block_size, upload
from lightning_sgd.functional.distributed.sign_votes import unpack_signs
from lightning_sgd.functional.distributed.stochastic_sign import reweight_votes, weighted_margin

Weighting: TypeAlias = Literal["equal", "worker", "coordinate"]

BLOCK = 2**18
"""Votes at a time on a CPU, so that they stay in the cache once unpacked."""


class VoteWeights:
    """Weights the votes for one rank's shard of s coordinates; each of the n workers has one vote.

    Weights per coordinate concern this shard only, and are never sent. Weights per worker depend on all shards, so
    counts of agreeing signs travel with the outcome. They are integers, so that all ranks get the same sums.

    Args:
        weighting: One weight per ``worker``, or per worker and ``coordinate``.
        decay: Factor of the old weights in each step [β].
    """

    def __init__(self, weighting: Weighting, decay: float) -> None:
        self.weighting = weighting
        self.decay = decay
        self._values: Tensor | None = None  # of shape (n, 1) or (n, s)
        self._has_voted = torch.empty(0)  # of shape (n, 1)

    def margins(self, votes: Tensor, has_voted: Sequence[bool]) -> Tensor:
        """Return the weighted sums, of shape (s,), of packed votes of shape (n, s/8) from the ranks that have voted."""
        size = 8 * votes.shape[1]
        shape = len(votes), size if self.weighting == "coordinate" else 1
        if self._values is None or self._values.shape != shape:
            self._values = votes.new_ones(shape, dtype=torch.float32)
        self._has_voted = upload(torch.tensor(has_voted), votes.device)[:, None]
        margins = self._values.new_empty(size)
        for coordinates, _, signs in _unpacked(votes, size):
            weights = self._of(coordinates)
            if self.decay == 1:
                # Otherwise an attacker could gain unbounded influence by disagreeing.
                weights = weights.clamp(min=0)
            counted = weights if all(has_voted) else weights * self._has_voted
            margins[coordinates] = weighted_margin(signs, counted)
        return margins

    def compare(self, votes: Tensor, outcome: Tensor, num: int, unused: Tensor | None) -> Tensor:
        """Compare the votes for the first ``num`` coordinates with their outcome, which is packed like them.

        Returns:
            Bytes for :meth:`finish` on all ranks; none with weights per coordinate, which are updated here.
        """
        # For each rank the signs that agree, and last the number of coordinates compared.
        tallies = votes.new_zeros(len(votes) + 1, dtype=torch.int64)
        for coordinates, packed, signs in _unpacked(votes, num):
            agrees = signs == unpack_signs(outcome[packed], signs.shape[1])
            # Votes on a parameter without gradients are noise, and say nothing about a worker.
            used = torch.ones_like(agrees[0]) if unused is None else ~unused[coordinates]
            if self.weighting == "coordinate":
                self._update(self._of(coordinates), agrees, self._has_voted & used)
            else:
                tallies[:-1] += (agrees & used).sum(dim=1)
                tallies[-1] += used.sum()
        return tallies.view(torch.uint8)[: self._num_bytes(len(votes))]

    def finish(self, messages: Tensor) -> None:
        """Update the weights per worker from the bytes of all ranks, of shape (n, …), which end with their counts."""
        assert self._values is not None
        if num_bytes := self._num_bytes(len(self._values)):
            # A clone is aligned for integers.
            tallies = messages[:, -num_bytes:].flatten().clone().view(torch.int64)
            total = tallies.view(len(messages), -1).sum(dim=0)[:, None]
            agreement = total[:-1].float() / total[-1].float()
            self._update(self._values, agreement, self._has_voted & (total[-1] > 0))

    def forget_coordinates(self) -> None:
        """Restart weights per coordinate, whose shards have moved."""
        if self.weighting == "coordinate":
            self._values = None

    def state_dict(self) -> dict[str, Any]:
        """Return the weights on this rank."""
        return {} if self._values is None else {self.weighting: self._values}

    def load_state_dict(self, state: dict[str, Any], device: torch.device) -> None:
        """Restore the weights, if they are of this kind."""
        saved = state.get(self.weighting)
        self._values = None if saved is None else saved.to(device, copy=True)

    def _num_bytes(self, num_workers: int) -> int:
        return 8 * (num_workers + 1) if self.weighting == "worker" else 0

    def _of(self, coordinates: slice) -> Tensor:
        assert self._values is not None
        return self._values[:, coordinates] if self.weighting == "coordinate" else self._values

    def _update(self, weights: Tensor, agreement: Tensor, changes: Tensor) -> None:
        weights.copy_(reweight_votes(weights, agreement, self.decay).where(changes, weights))


def _unpacked(votes: Tensor, num: int) -> Iterator[tuple[slice, slice, Tensor]]:
    """Yield blocks of the first ``num`` coordinates, their bytes, and the signs of all ranks in them."""
    size = block_size(votes, len(votes), 8 * max(1, BLOCK // (8 * len(votes))))
    for begin in range(0, num, size):
        end = min(begin + size, num)
        packed = slice(begin // 8, -(-end // 8))
        yield slice(begin, end), packed, unpack_signs(votes[:, packed], end - begin)
