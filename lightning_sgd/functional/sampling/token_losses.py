"""Per-sequence losses and scores of a cross-entropy over tokens, without a copy of the logits.

The logits of a language model, of shape (tokens, vocabulary), are the largest tensor of its step. They stay in this
layout: values are computed per token, in chunks where no graph is needed, and only then summed per sequence.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_sgd.functional.sampling._loss_elements import RowLoss
from lightning_sgd.functional.sampling.sample_losses import Arguments, LossFunction, SampleLosses


@dataclass(frozen=True, slots=True)
class TokenLoss:
    """A loss call whose rows are the tokens of consecutive sequences.

    Attributes:
        function: ``cross_entropy`` or ``nll_loss``.
        arguments: Its arguments by name, with ``input`` of shape (n, C) and ``target`` of shape (n,).
        lengths: Rows of each sequence, padding included; they sum to n.
    """

    function: LossFunction
    arguments: Arguments
    lengths: list[int]

    def losses(self, with_graph: bool) -> SampleLosses:
        """Return the summed loss of each sequence, with the number of tokens that count as its mass."""
        return self._rows().losses(with_graph)

    def gradient_norms(self) -> Tensor:
        """Return the norm of the gradient of each sequence's summed loss with respect to its logits."""
        return self._rows().gradient_norms()

    def _rows(self) -> RowLoss:
        ids = torch.repeat_interleave(torch.tensor(self.lengths, device="cpu"))
        return RowLoss(self.function, self.arguments, ids, len(self.lengths))
