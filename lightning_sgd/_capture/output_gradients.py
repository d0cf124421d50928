"""Weight and score the samples of any loss in its backward pass."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, Node

from lightning_sgd._capture.batch_rows import UNKNOWN
from lightning_sgd._capture.loss_formula import Term
from lightning_sgd._capture.loss_graph import LossGraph
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.sampling.segments import segment_sum


class OutputGradients:
    """Scale gradients by the weights of their samples, and measure their norms at the model's outputs.

    The forward pass is untouched. The graph refers to this object, which therefore must not refer to the graph.

    Args:
        num_samples: Rows of the batch [b].
        weights: Of shape (b,); ``None`` leaves the gradients bitwise identical.
        may_overflow: Whether a ``GradScaler`` makes some backward passes overflow, which then measure nothing.
    """

    def __init__(self, num_samples: int, weights: Tensor | None, may_overflow: bool) -> None:
        self.num_samples = num_samples
        self.weights = weights
        self.may_overflow = may_overflow
        self.has_scores = False
        """Whether the backward pass measures anything."""
        self._handles: list[Any] = []
        self._found: dict[int, Tensor] = {}
        self._scale: Tensor | float = 1.0

    def detach(self) -> None:
        """Unhook the outputs of the previous loss, with which the next may share nodes."""
        while self._handles:
            self._handles.pop().remove()

    def weight_term(self, term: Term) -> None:
        """Weight the elements of a term, or the whole term if it belongs to one sample."""
        assert self.weights is not None
        assert term.ids is not None
        device = term.value.device
        factors = upload(self.weights, device)[upload(term.ids, device)]
        if term.reducer is not None:
            self.scale_input(term.reducer, 0, factors)
        else:
            self.scale_output(term.edges[0][0], factors)

    def scale_output(self, edge: GradientEdge, factors: Tensor) -> None:
        """Multiply the gradient of a tensor."""
        edge.node.register_prehook(partial(_scaled, edge.output_nr, factors))

    def scale_input(self, node: Node, position: int, factors: Tensor) -> None:
        """Multiply the gradient that a node sends to one of its inputs."""
        node.register_hook(partial(_scaled, position, factors))

    def weight_rows(self, graph: LossGraph) -> None:
        """Weight the rows on the border of the model, for a loss whose terms were not captured."""
        for node, positions in graph.border.items() if self.weights is not None else ():
            self._handles.append(node.register_hook(partial(self._weighted, positions)))

    def score(
        self,
        graph: LossGraph,
        outputs: Sequence[tuple[GradientEdge, Tensor | None]],
        is_trial: bool,
    ) -> None:
        """Measure the gradients of outputs, each with its owners unless it has rows; in a trial, at once."""
        self.has_scores |= bool(outputs)
        if is_trial:
            grads = graph.gradients([edge for edge, _ in outputs])
            for key, (_, ids) in enumerate(outputs):
                self._note_norms(key, key, ids, grads)
            return
        self._handles.append(graph.root.node.register_prehook(self._note_scale))
        for key, (edge, ids) in enumerate(outputs):
            hook = partial(self._note_norms, key, edge.output_nr, ids)
            self._handles.append(edge.node.register_prehook(hook))

    def added_to(self, scores: Tensor) -> Tensor:
        """Add what was measured to the first b of the scores of other terms, as if they were orthogonal."""
        if not self._found:
            return scores
        num = self.num_samples
        found = torch.stack(list(self._found.values()))
        own = torch.linalg.vector_norm(found, dim=0)
        others = scores[:num].to(own.device)
        total = own.where(others == UNKNOWN, own.hypot(others))
        if self.may_overflow:
            total = total.where(own.isfinite(), others)
        return torch.cat([total, scores[num:].to(own.device)])

    def _note_scale(self, grads: tuple[Tensor, ...]) -> None:
        # Gradient accumulation and loss scaling multiply the loss.
        self._scale = next(each for each in grads if each is not None).detach().float().sum()

    def _note_norms(
        self, key: int, position: int, ids: Tensor | None, grads: tuple[Tensor | None, ...]
    ) -> None:
        if (grad := grads[position]) is None:
            return
        grad = grad.detach()
        dtype = torch.promote_types(grad.dtype, torch.float32)
        if ids is None:
            norms = torch.linalg.vector_norm(self._rows(grad), dim=1, dtype=dtype).float()
        else:
            squares = grad.to(dtype).square().flatten()
            ids = ids.clamp(0, self.num_samples - 1)
            norms = segment_sum(squares, ids, self.num_samples).sqrt().float()
        if self.weights is not None:
            weights = upload(self.weights, grad.device)
            norms = (norms / weights).where(weights > 0, 0.0)
        self._found[key] = norms * (self.num_samples / self._scale)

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


def _scaled(
    position: int, factors: Tensor, grads: tuple[Tensor | None, ...], *_: Any
) -> tuple[Tensor | None, ...]:
    grad = grads[position]
    scaled = None if grad is None else (grad * factors).to(grad.dtype)
    return *grads[:position], scaled, *grads[position + 1 :]
