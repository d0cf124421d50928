"""Weight and score the samples of any loss in its backward pass."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node

from lightning_sgd._tensors.devices import upload
from lightning_sgd.sampling.loss_graph import LossGraph
from lightning_sgd.sampling.priority_table import UNKNOWN


class OutputGradients:
    """Scale the gradients of the model's outputs by the weights of their samples, and measure scores on the way.

    The forward pass is untouched. The graph refers to this object, which therefore must not refer to the graph.

    Args:
        num_samples: Rows of the batch [b].
        weights: Of shape (b,); ``None`` leaves the gradients bitwise identical.
        measures_losses: Score by the losses of the samples instead of the norms of the gradients.
        may_overflow: Whether a ``GradScaler`` makes some backward passes overflow, which then measure nothing.
    """

    def __init__(
        self, num_samples: int, weights: Tensor | None, measures_losses: bool, may_overflow: bool
    ) -> None:
        self.num_samples, self.weights = num_samples, weights
        self.measures_losses, self.may_overflow = measures_losses, may_overflow
        self.has_scores = False
        """Whether the backward pass measures anything."""
        self._handles: list[Any] = []
        self._found: dict[int, Tensor] = {}
        self._scale: Tensor | float = 1.0

    def attach(self, graph: LossGraph, reduced: Mapping[Node, Tensor]) -> None:
        """Hook the graph of a loss, in place of the previous one, with which it may share nodes.

        Args:
            graph: Before its backward pass.
            reduced: What each sum or mean of the step was taken of, for ``measures_losses``.
        """
        for handle in self._handles:
            handle.remove()
        handles = self._handles = [graph.root.node.register_prehook(self._note_scale)]
        if self.measures_losses:
            terms = [node for node in reduced if graph.reduces_samples(node)]
            for key, node in enumerate(terms):  # first, to see the gradients without weights
                handles.append(node.register_hook(partial(self._note_losses, key, reduced[node])))
        else:
            for key, edge in enumerate(graph.outputs):
                handles.append(
                    edge.node.register_prehook(partial(self._note_norms, key, edge.output_nr))
                )
        self.has_scores |= len(handles) > 1
        if self.weights is not None:
            for node, positions in graph.border.items():
                handles.append(node.register_hook(partial(self._weighted, positions)))

    def measure(self, graph: LossGraph) -> None:
        """Run the backward pass of an attached graph as far as the outputs, for a step that gets none."""
        grads = graph.gradients(graph.outputs)
        for key in range(0 if self.measures_losses else len(grads)):
            self._note_norms(key, key, grads)

    def added_to(self, scores: Tensor) -> Tensor:
        """Add what was measured to the first b of the scores of other terms, gradients as if orthogonal."""
        if not self._found:
            return scores
        num, found = self.num_samples, torch.stack(list(self._found.values()))
        own = found.sum(0) if self.measures_losses else torch.linalg.vector_norm(found, dim=0)
        others = scores[:num].to(own.device)
        total = own.where(others == UNKNOWN, own.hypot(others))
        if self.may_overflow:
            total = total.where(own.isfinite(), others)
        return torch.cat([total, scores[num:].to(own.device)])

    def _note_scale(self, grads: tuple[Tensor, ...]) -> None:
        # Gradient accumulation and loss scaling multiply the loss.
        self._scale = next(each for each in grads if each is not None).detach().float().sum()

    def _note_norms(self, key: int, position: int, grads: tuple[Tensor | None, ...]) -> None:
        if (grad := grads[position]) is not None:
            dtype = torch.promote_types(grad.dtype, torch.float32)
            norms = torch.linalg.vector_norm(self._rows(grad.detach()), dim=1, dtype=dtype).float()
            if self.weights is not None:
                weights = upload(self.weights, grad.device)
                norms = (norms / weights).where(weights > 0, 0.0)
            self._found[key] = norms * (self.num_samples / self._scale)

    def _note_losses(self, key: int, terms: Tensor, grads: tuple[Tensor, ...], _: Any) -> None:
        losses = self._rows(terms.float() * grads[0].detach()).sum(1).float()
        self._found[key] = losses * (self.num_samples / self._scale)

    def _weighted(
        self, positions: list[int], grads: tuple[Tensor | None, ...], _: Any
    ) -> tuple[Tensor | None, ...]:
        assert self.weights is not None
        weighted = list(grads)
        for k in positions:
            if (grad := grads[k]) is not None:
                rows = self._rows(grad) * upload(self.weights, grad.device)[:, None]
                weighted[k] = rows.to(grad.dtype).reshape(grad.shape)
        return tuple(weighted)

    def _rows(self, tensor: Tensor) -> Tensor:
        return tensor.reshape(self.num_samples, -1)
