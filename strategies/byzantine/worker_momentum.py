"""The momentum of each worker of this rank."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import carry_over
from lightning_sgd.functional.robust.robust_statistics import worker_momentum
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class WorkerMomentum:
    """One momentum per worker and optimizer; those of parameters and workers that are added later start at zero.

    Args:
        beta: Weight of the past [β].
    """

    def __init__(self, beta: float) -> None:
        self.beta = beta
        self._momenta: dict[int, Tensor] = {}

    def update(self, replica: GradientReplica, rows: Tensor) -> Tensor:
        """Update and return the momenta; the gradients of the workers, of shape (k, ns), may be overwritten."""
        # At the end of an epoch there may be fewer micro-batches; the momenta of the others wait.
        return worker_momentum(self._of(replica, rows)[: len(rows)], rows, self.beta, scratch=rows)

    def preview(self, replica: GradientReplica, factor: float, part: Tensor, begin: int) -> None:
        """Turn a part of one worker's gradient, in place, into what :meth:`update` will make of it; change no momentum.

        Args:
            replica: Parameters of one optimizer.
            factor: By which the gradient is multiplied first.
            part: Vector of successive numbers of the gradient.
            begin: Position of the first of them.
        """
        if factor != 1.0:
            part.mul_(factor)
        if self.beta:
            momentum = self._of(replica, replica.gradients.rows)[0, begin : begin + len(part)]
            torch.lerp(momentum, part, 1 - self.beta, out=part)

    def carry_over(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        """Keep the momentum of the parameters that are still trainable."""
        momentum = self._momenta.get(replica.index)
        if momentum is not None:
            self._momenta[replica.index] = carry_over(momentum, before, replica.tensors)

    def forget(self, replica: OptimizerParameters, spans: list[slice]) -> None:
        """Let some coordinates start at zero."""
        if replica.index not in self._momenta:
            return
        for span in spans:
            self._momenta[replica.index][:, span].zero_()

    def _of(self, replica: GradientReplica, rows: Tensor) -> Tensor:
        momentum = self._momenta.get(replica.index)
        if momentum is None or not _covers(momentum, rows):
            momentum = _grown(momentum, rows)
            self._momenta[replica.index] = momentum
        return momentum

    def state_dict(self, replicas: list[GradientReplica]) -> dict[str, Any]:
        """Return the momenta by optimizer, without the padding, which depends on the number of ranks."""
        known = [replica for replica in replicas if replica.index in self._momenta]
        return {
            str(replica.index): self._momenta[replica.index][:, : replica.gradients.numel].clone()
            for replica in known
        }

    def load_state_dict(self, state: dict[str, Any], device: torch.device) -> None:
        """Restore :meth:`state_dict`."""
        self._momenta = {int(index): momentum.to(device) for index, momentum in state.items()}


def _covers(momentum: Tensor, rows: Tensor) -> bool:
    return len(momentum) >= len(rows) and momentum.shape[1] == rows.shape[1]


def _grown(momentum: Tensor | None, rows: Tensor) -> Tensor:
    if momentum is None:
        return rows.new_zeros(rows.shape)
    grown = rows.new_zeros(max(len(rows), len(momentum)), rows.shape[1])
    columns = min(momentum.shape[1], grown.shape[1])
    grown[: len(momentum), :columns] = momentum[:, :columns]
    return grown
