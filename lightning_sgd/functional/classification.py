"""Read a classifier's outputs and targets, whatever their layout.

Attacks, metrics and monitors work on one form: logits of shape (n, K, ...) with K ≥ 2 in at least float32, and class
indices of shape (n, ...). A single logit z becomes the pair (0, z), whose softmax is the sigmoid of z.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot, pad, softplus

from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.validation import expect, warn_at_user_line
from lightning_sgd._tensors.batches import IGNORE_INDEX, BatchPlaces, value_at
from lightning_sgd._tensors.model_calls import is_encoder_decoder
from lightning_sgd.functional.precision import accumulation_dtype

_MIN_EVIDENCE = 32
"""Fewer logits may all lie in [0, 1] by chance."""


@dataclass(frozen=True, slots=True)
class Labels:
    """Classification targets, matched to the layout of a model's outputs.

    Attributes:
        classes: Class of each sample, token or pixel, shape (n, ...); ``IGNORE_INDEX`` where there is none.
        class_dim: Dimension of the outputs that holds the classes; ``None`` if each output is a binary logit.
        probabilities: Soft labels of shape (n, K, ...), of which ``classes`` is the argmax.
    """

    classes: Tensor
    class_dim: int | None
    probabilities: Tensor | None = None

    @property
    def mask(self) -> Tensor:
        """Which positions have a label."""
        return self.classes != IGNORE_INDEX

    def logits(self, outputs: Tensor) -> Tensor:
        """Convert outputs to logits of shape (n, K, ...)."""
        if self.class_dim is None:
            outputs = outputs.reshape(len(outputs), *self.classes.shape[1:])
        return class_logits(outputs, self.class_dim)

    def distribution(self, num_classes: int) -> Tensor:
        """Return one-hot or soft labels of shape (n, K, ...); apply ``mask`` to the result."""
        if self.probabilities is not None:
            return self.probabilities
        return one_hot(self.classes.clamp(min=0), num_classes).movedim(-1, 1)

    def cross_entropy(self, logits: Tensor) -> Tensor:
        """Compute the loss of each position, 0 where there is no label."""
        if self.class_dim is None:
            # The usual gradient, sigmoid(z) − 1, rounds to zero above z = 17 and would stop an attack.
            return softplus((1 - 2 * self.classes) * logits[:, 1]).where(self.mask, 0)
        targets = self.classes if self.probabilities is None else self.probabilities.to(logits)
        return cross_entropy(logits, targets, reduction="none")

    def num_correct(self, logits: Tensor) -> Tensor:
        """Count the labels that are predicted correctly; a NaN logit is never correct."""
        largest, predicted = logits.max(1)
        return ((predicted == self.classes) & ~largest.isnan()).sum()


def class_logits(outputs: Tensor, class_dim: int | None) -> Tensor:
    """Convert outputs to logits of shape (n, K, ...), in at least float32.

    Args:
        outputs: Model outputs.
        class_dim: Their class dimension; ``None`` if each output is a binary logit.

    Example:
        >>> class_logits(torch.tensor([3.0]), None)
        tensor([[0., 3.]])
    """
    wide = outputs.to(accumulation_dtype(outputs.dtype))
    logits = wide.unsqueeze(1) if class_dim is None else wide.movedim(class_dim, 1)
    return torch.cat([torch.zeros_like(logits), logits], 1) if logits.shape[1] == 1 else logits


def read_labels(
    shape: Sequence[int],
    targets: Tensor,
    class_dim: int | None = None,
    ignore_index: int = IGNORE_INDEX,
    default_dim: int = 1,
) -> Labels | None:
    """Match targets to outputs, or return ``None`` if they are not class labels for outputs of this shape.

    Args:
        shape: Shape of the outputs: (n,), (n, K, ...) or (n, ..., K), where K may be 1.
        targets: Class indices, with any dimensions of size 1, or class probabilities in the shape of the outputs.
        class_dim: The class dimension to prefer if both 1 and -1 fit. ``None`` warns in that case.
        ignore_index: A label to ignore in addition to -100.
        default_dim: The dimension to prefer without ``class_dim``.

    Example:
        >>> read_labels((1, 2, 5), torch.tensor([[4, 255]]), ignore_index=255)
        Labels(classes=tensor([[   4, -100]]), class_dim=2, probabilities=None)
    """
    shape = tuple(shape)
    if len(shape) < 2:
        return binary_labels(shape, targets, ignore_index)
    dims = sorted({1, len(shape) - 1}, reverse=(class_dim or default_dim) == -1)
    readings = (_read_along(dim, shape, targets, ignore_index) for dim in dims)
    found = [labels for labels in readings if labels is not None]
    if class_dim is None and len({labels.class_dim for labels in found}) > 1:
        warn_at_user_line(
            f"The class dimension of outputs of shape {shape} is ambiguous; assuming dimension {default_dim}. Set "
            "`class_dim` to -1 for (batch, tokens, classes), or to 1 for (batch, classes, ...)."
        )
    return found[0] if found else None


def binary_labels(
    shape: Sequence[int], targets: Tensor, ignore_index: int = IGNORE_INDEX
) -> Labels | None:
    """Read targets of any dtype as one label, 0 or 1, per output; ``None`` if they are something else."""
    classes = _indices(targets, _squeezed(shape), 2, ignore_index)
    return None if classes is None else Labels(classes, None)


def _read_along(
    dim: int, shape: tuple[int, ...], targets: Tensor, ignore_index: int
) -> Labels | None:
    if shape[dim] == 1:
        return binary_labels(shape, targets, ignore_index)
    if not targets.is_floating_point():
        classes = _indices(targets, shape[:dim] + shape[dim + 1 :], shape[dim], ignore_index)
        return None if classes is None else Labels(classes, dim)
    if targets.shape != shape or not ((targets.sum(dim) - 1).abs() < 0.01).all():
        return None
    return Labels(targets.argmax(dim), dim, targets.movedim(dim, 1))


def _indices(
    targets: Tensor, shape: tuple[int, ...], num_classes: int, ignore_index: int
) -> Tensor | None:
    if _squeezed(targets.shape) != _squeezed(shape):
        return None
    classes = targets.long()
    is_ignored = (classes == ignore_index) | (classes == IGNORE_INDEX)
    is_class = (classes == targets) & (classes >= 0) & (classes < num_classes)
    if not (is_class | is_ignored).all():
        return None
    return classes.masked_fill(is_ignored, IGNORE_INDEX).reshape(shape)


def _squeezed(shape: Sequence[int]) -> tuple[int, ...]:
    return (*shape[:1], *(size for size in shape[1:] if size != 1))


def aligned_targets(module: nn.Module, batch: Any, places: BatchPlaces) -> Tensor:
    """Return the targets of a batch, shifted to the next token where a causal language model's loss would do so."""
    targets: Tensor = value_at(batch, places.targets)
    inputs = value_at(batch, places.inputs)
    name = places.inputs[-1]
    if name == "input_ids" and targets.shape == inputs.shape:
        is_unshifted = bool(((targets == inputs) | (targets == IGNORE_INDEX)).all())
    elif name == "inputs_embeds" and places.targets[-1] == "labels" and targets.ndim == 2:
        is_unshifted = any(getattr(part, "can_generate", bool)() for part in module.modules())
    else:
        return targets
    if is_unshifted and not is_encoder_decoder(module):
        return pad(targets[:, 1:], (0, 1), value=IGNORE_INDEX)
    return targets


def _describe(shape: Sequence[int], targets: Tensor) -> str:
    """Describe targets that do not fit outputs of a shape, for an error message."""
    values = (
        f" from {targets.min().item():g} to {targets.max().item():g}" if targets.numel() else ""
    )
    return f"{targets.dtype} values{values} of shape {tuple(targets.shape)} for outputs of shape {tuple(shape)}"


def expect_layout(class_dim: int | None, ignore_index: int = IGNORE_INDEX) -> None:
    """Validate the arguments that users pass on to :func:`read_labels`."""
    expect(class_dim in (None, 1, -1), "class_dim", "1 or -1", class_dim, "Omit it to infer it.")
    remedy = f"The default is {IGNORE_INDEX}."
    expect(isinstance(ignore_index, int), "ignore_index", "an integer", ignore_index, remedy)


def expect_labels(
    labels: Labels | None, argument: str, shape: Sequence[int], targets: Tensor, remedy: str
) -> Labels:
    """Return the result of :func:`read_labels`, or raise a ``ValueError`` if it is ``None``."""
    if labels is None:
        got = _describe(shape, targets)
        has_shape = len(shape) > 1 and shape[-1] > 1 and targets.shape == tuple(shape)
        which = "match the outputs"
        if has_shape:
            which = "sum to 1 over the classes, in a floating-point dtype"
        raise deliberate(
            ValueError(
                f"Expected `{argument}` to be class indices or probabilities that {which}, got {got}. {remedy}"
            )
        )
    return labels


def warn_if_probabilities(outputs: Tensor, remedy: str) -> None:
    """Warn if binary logits look like the output of a sigmoid, which would always predict class 1."""
    if outputs.numel() >= _MIN_EVIDENCE and 0 <= outputs.min() < 0.5 < outputs.max() <= 1:
        warn_at_user_line(
            f"The model's outputs are read as logits, but all lie in [0, 1]. If they are probabilities, {remedy}."
        )
