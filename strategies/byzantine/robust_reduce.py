"""Robust reductions of what ranks log and decide."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd._tensors.distributed import gather
from lightning_sgd.functional.robust.robust_statistics import (
    finite_median,
    is_majority,
    most_frequent,
)

REDUCTIONS = ("mean", "avg", "sum")
"""Reductions of which there is a robust form."""


class RobustReduce:
    """Takes medians over the ranks instead of means, and majorities instead of unanimity.

    Args:
        group: The process group whose values are reduced; ``None`` for that of Lightning.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group = group

    def reduce(self, tensor: Tensor, reduce_op: Any) -> Tensor | None:
        """Return the median of the finite values, or its multiple for a sum; ``None`` for other reductions."""
        # Lightning passes a word, torch's users an enumeration whose text ends in the word.
        name = str(reduce_op).rsplit(".", 1)[-1].lower()
        if name not in REDUCTIONS or not isinstance(tensor, Tensor):
            return None
        rows = self._gather(tensor)
        is_floating = tensor.is_floating_point()
        usual = finite_median(rows.double()).to(tensor) if is_floating else most_frequent(rows)
        # A sum of that many usual values: a faulty rank can change it no more than the median.
        return usual * len(rows) if name == "sum" else usual

    def decide(self, decision: bool, device: torch.device) -> bool:
        """Return the decision of the majority."""
        votes = self._gather(torch.tensor(int(decision), device=device))
        return is_majority(votes.bool().tolist())

    def _gather(self, tensor: Tensor) -> Tensor:
        return gather(tensor, dist.get_world_size(self.group), self.group)
