"""Per-sequence losses and scores of a cross-entropy over tokens, without a copy of the logits.

The logits of a language model, of shape (tokens, vocabulary), are the largest tensor of its step. They stay in this
layout: values are computed per token, in chunks where no graph is needed, and only then summed per sequence.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from lightning_sgd.functional.sampling.sample_losses import (
    RULES,
    Arguments,
    LossFunction,
    SampleLosses,
    sample_scores,
)

_MAX_CHUNKS = 16
_MIN_CHUNK_ELEMENTS = 2**20


def has_class_targets(function: LossFunction, arguments: Arguments) -> bool:
    """Return whether a call is a cross-entropy or negative log-likelihood of class indices."""
    is_entropy = function in (functional.cross_entropy, functional.nll_loss)
    return is_entropy and not arguments["target"].is_floating_point()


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
        calls = [self.arguments] if with_graph else _chunks(self.arguments)
        losses = torch.cat([self.function(**{**call, "reduction": "none"}) for call in calls])
        mass = RULES[self.function].mass
        assert mass is not None
        return SampleLosses(self._sums(losses), self._sums(mass(self.arguments)))

    def gradient_norms(self) -> Tensor:
        """Return the norm of the gradient of each sequence's summed loss with respect to its logits."""
        rule = RULES[self.function]
        norms = torch.cat(
            [sample_scores(self.function, rule, call) for call in _chunks(self.arguments)]
        )
        return self._sums(norms.square()).sqrt()

    def _sums(self, values: Tensor) -> Tensor:
        if len(set(self.lengths)) == 1:
            return values.view(len(self.lengths), -1).sum(1)
        # Not `index_add`, which is nondeterministic on CUDA.
        return torch.stack([part.sum() for part in values.split(self.lengths)])


def _chunks(arguments: Arguments) -> Iterator[Arguments]:
    logits, target = arguments["input"].detach(), arguments["target"]
    size = max(1, -(-len(logits) // _MAX_CHUNKS), _MIN_CHUNK_ELEMENTS // logits.shape[1:].numel())
    for rows, classes in zip(logits.split(size), target.split(size), strict=True):
        yield {**arguments, "input": rows, "target": classes}
