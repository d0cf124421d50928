"""Weight the samples of a training step in the statistics of batch normalization."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from lightning_sgd._capture import torch_internals as internals
from lightning_sgd._capture.owners import TensorTable
from lightning_sgd._capture.step_trace import is_plain
from lightning_sgd._capture.tracer import OwnerTracer
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.sampling import weighted_batch_norm as weighted


class WeightedStatistics:
    """Makes the batch statistics of one step estimate those of the data set, whichever samples were drawn.

    Correcting only the running statistics would bias the predictions, since the weights are fitted to those of the
    batches. If a layer's rows are as many as the samples by chance, its statistics merely get noisier.

    Args:
        weights: Of the samples, of shape (b,).
    """

    def __init__(self, weights: Tensor) -> None:
        self._weights = weights
        self._updated: TensorTable[bool] = TensorTable()

    def redirect(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], owners: OwnerTracer
    ) -> tuple[Callable[..., Tensor], Mapping[str, Any]]:
        """Return the function and the keyword arguments that take the place of a call of torch's ``batch_norm``."""
        inputs, running_mean, _ = args
        if not (kwargs["training"] and self._can_weight(inputs, owners)):
            return functional.batch_norm, kwargs
        if running_mean is not None:
            self._updated.set(running_mean, True)
        self._weights = upload(self._weights, inputs.device)
        settings = {name: value for name, value in kwargs.items() if name != "training"}
        return weighted.batch_norm, {**settings, "row_weights": self._weights}

    def has_updated(self, running_mean: Tensor | None) -> bool:
        """Return whether a weighted mean has entered this buffer."""
        return bool(self._updated.get(running_mean))

    def _can_weight(self, inputs: Tensor, owners: OwnerTracer) -> bool:
        # Both kinds of activation checkpointing repeat the call in the backward pass, where it has no weights.
        if internals.is_recomputed() or not torch.is_grad_enabled():
            return False
        if internals.is_transformed() or not is_plain(inputs):
            return False
        if not 1 < len(inputs) == len(self._weights):
            return False
        ids = owners.ids(inputs)
        return owners.inputs_have_rows() and (ids is None or owners.are_rows(ids))
