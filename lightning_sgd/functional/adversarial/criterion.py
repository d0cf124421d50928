"""The loss and the predictions of a model on one batch, as an attack sees them."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd._tensors.model_calls import logits_of
from lightning_sgd.functional.classification import (
    Labels,
    binary_labels,
    class_logits,
    expect_labels,
    read_labels,
)
from lightning_sgd.functional.precision import accumulation_dtype

LossFunction: TypeAlias = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, slots=True)
class Criterion:
    """A loss bound to the targets of a batch. Reading labels synchronizes the device, so attack steps share one.

    Attributes:
        targets: The targets as given.
        loss_fn: The user's loss; ``None`` for cross-entropy.
        labels: The targets as class labels; ``None`` for other tasks, such as regression.
        takes_probabilities: Whether each output is the probability of class 1, not its logit.
    """

    targets: Tensor
    loss_fn: LossFunction | None
    labels: Labels | None
    takes_probabilities: bool = False

    @classmethod
    def of(
        cls,
        outputs: Tensor,
        targets: Tensor,
        loss_fn: LossFunction | None,
        class_dim: int | None = None,
        ignore_index: int = IGNORE_INDEX,
    ) -> Criterion:
        """Infer the task from the shape of the outputs, the targets and the loss.

        Raises:
            ValueError: If the loss is cross-entropy and the targets are not class labels.
        """
        if ignore_index == IGNORE_INDEX:
            own = (
                loss_fn.keywords
                if isinstance(loss_fn, partial)
                else getattr(loss_fn, "__dict__", {})
            )
            ignore_index = IGNORE_INDEX if own.get("ignore_index") is None else own["ignore_index"]
        labels = read_labels(outputs.shape, targets, class_dim, ignore_index)
        if loss_fn is None or (loss_fn is cross_entropy and labels is not None):
            remedy = (
                "Set `ignore_index` for unlabeled positions, or `loss_fn` for another task, such as "
                "torch.nn.functional.mse_loss."
            )
            if labels is None and binary_labels(outputs.shape, targets, ignore_index) is not None:
                remedy = (
                    "Set `loss_fn` for another task: torch.nn.functional.binary_cross_entropy_with_logits for "
                    "multilabel targets such as these."
                )
            return cls(
                targets, None, expect_labels(labels, "targets", outputs.shape, targets, remedy)
            )
        if labels is not None and labels.class_dim is not None and labels.probabilities is None:
            return cls(targets, loss_fn, labels)
        binary = binary_labels(outputs.shape, targets, ignore_index)
        if binary is None:
            return cls(targets, loss_fn, None)
        if loss_fn is binary_cross_entropy_with_logits:
            return cls(targets, None, binary)
        # Only the loss knows what an output means: for class 0, a probability of 0 is perfect and a logit of 0 is not.
        at_zero = _unreduced(loss_fn, torch.zeros_like(outputs), torch.zeros_like(targets))
        takes_logits = bool((at_zero > 1e-3).any())
        has_one_output = labels is not None and labels.class_dim is None
        is_binary = has_one_output or (takes_logits and at_zero.numel() == outputs.numel())
        return (
            cls(targets, loss_fn, binary, not takes_logits)
            if is_binary
            else cls(targets, loss_fn, None)
        )

    def counts(self, outputs: Tensor) -> Tensor:
        """Count the targets of each sample that are not ignored, shape (n,)."""
        if self.labels is not None:
            return _rows(self.labels.mask).sum(1)
        return torch.full((len(outputs),), math.prod(self.targets.shape[1:]), device=outputs.device)

    def logits(self, outputs: Tensor) -> Tensor:
        """Convert outputs to logits of shape (n, K, ...)."""
        if self.labels is None:
            return class_logits(outputs, 1)
        return self.labels.logits(outputs.logit(eps=1e-7) if self.takes_probabilities else outputs)

    def losses(self, outputs: Tensor) -> Tensor:
        """Compute each sample's mean loss over the targets that are not ignored, or 0 if there are none."""
        labels = self.labels
        if self.loss_fn is not None:
            losses = _rows(_unreduced(self.loss_fn, outputs, self.targets))
        else:
            assert labels is not None
            losses = _rows(labels.cross_entropy(labels.logits(outputs)))
        if labels is None or losses.numel() != labels.classes.numel():
            return losses.mean(1)
        return losses.where(_rows(labels.mask), 0).sum(1) / self.counts(outputs).clamp(min=1)


def model_outputs(result: Any, for_attack: bool = False) -> Tensor:
    """Extract the outputs from a model's result, in at least float32: half precision cannot rank similar losses.

    Args:
        result: A tensor, or an object with ``logits``.
        for_attack: Rescale each sample's gradient before it enters a float16 model, where that of a confident
            prediction would underflow. An attack uses only its direction.

    Raises:
        ValueError: If there is no such tensor.
    """
    outputs: Tensor = logits_of(result)
    got = Words(f"a {type(outputs).__name__}")
    remedy = "Pass a function that returns the logits."
    expect(isinstance(outputs, Tensor), "model", "a function that returns a tensor", got, remedy)
    wide = outputs.to(accumulation_dtype(outputs.dtype))
    if for_attack and outputs.dtype == torch.float16 and wide.requires_grad:
        wide.register_hook(_normalized)
    return wide


def _normalized(gradients: Tensor) -> Tensor:
    rows = _rows(gradients)
    largest = rows.abs().amax(1, keepdim=True)
    return (rows / largest.where(largest > 0, 1)).reshape_as(gradients)


def _rows(values: Tensor) -> Tensor:
    return values.unsqueeze(-1).flatten(1)


def _unreduced(loss_fn: LossFunction, outputs: Tensor, targets: Tensor) -> Tensor:
    if targets.is_floating_point():
        targets = targets.to(accumulation_dtype(targets.dtype))
    losses = _without_reduction(loss_fn)(outputs, targets)
    expect(
        losses.ndim > 0 and len(losses) == len(outputs),
        "loss_fn",
        f"one loss for each of the {len(outputs)} samples",
        Words(f"a tensor of shape {tuple(losses.shape)}"),
        "Use `reduction='none'`.",
    )
    return losses


def _without_reduction(loss_fn: Callable[..., Tensor]) -> Callable[..., Tensor]:
    if isinstance(loss_fn, partial) and "reduction" in loss_fn.keywords:
        return loss_fn
    try:
        if loss_fn not in _TAKES_REDUCTION:
            _TAKES_REDUCTION[loss_fn] = _takes_reduction(loss_fn)
        reduces = _TAKES_REDUCTION[loss_fn]
    except TypeError:  # cannot be hashed or weakly referenced
        reduces = _takes_reduction(loss_fn)
    return partial(loss_fn, reduction="none") if reduces else loss_fn


# A signature takes as long as a small step. Weak, because a loss function may be a method of the model.
_TAKES_REDUCTION: WeakKeyDictionary[Callable[..., Tensor], bool] = WeakKeyDictionary()


def _takes_reduction(loss_fn: Callable[..., Tensor]) -> bool:
    try:
        return "reduction" in inspect.signature(loss_fn).parameters
    except (TypeError, ValueError):  # of compiled functions
        return False
