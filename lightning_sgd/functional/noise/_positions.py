"""Choose which predictions titration follows, for outputs per sample, token or pixel."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd.functional.classification import expect_labels, read_labels

MAX_POSITIONS = 128
"""Tokens or pixels per probe; bounds what is stored and exchanged, whatever the resolution."""


@dataclass(frozen=True, slots=True)
class Positions:
    """A uniform sample of P tokens or pixels of each probe, on the CPU; P is 1 for a plain classifier.

    Attributes:
        class_dim: Class dimension of the outputs; ``None`` if each output is a binary logit.
        indices: Flat indices of the positions, shape (n, P).
        mask: Which of them are neither padding nor ignored.
        labels: Their reference classes, if given.
    """

    class_dim: int | None
    indices: Tensor
    mask: Tensor
    labels: Tensor | None

    def select(self, outputs: Tensor, origins: Tensor) -> Tensor:
        """Return the outputs at these positions, shape (m, P, K), for m inputs made from the probes ``origins``."""
        last = outputs[..., None] if self.class_dim is None else outputs.movedim(self.class_dim, -1)
        flat = last.reshape(len(last), -1, last.shape[-1])
        return flat[torch.arange(len(flat))[:, None], self.indices[origins]]


def choose_positions(
    inputs: tuple[int, ...],
    outputs: tuple[int, ...],
    seed: int,
    *,
    class_dim: int | None,
    reference: Tensor | None,
    attention_mask: object,
) -> Positions:
    """Sample positions, given the shapes of the inputs and outputs of all probes."""
    classes = None
    if reference is not None:
        labels = read_labels(outputs, reference.cpu().long(), class_dim)
        labels = expect_labels(
            labels, "reference", outputs, reference, "Pass one class per prediction."
        )
        class_dim = labels.class_dim
        classes = labels.classes
    elif class_dim is None:
        class_dim = _infer_class_dim(inputs, outputs)
    num_probes = outputs[0]
    size = math.prod(outputs[1:]) // (1 if class_dim is None else outputs[class_dim])
    indices = torch.arange(size).expand(num_probes, -1)
    if size > MAX_POSITIONS:
        generator = np.random.default_rng(seed)
        draws = [generator.choice(size, MAX_POSITIONS, replace=False) for _ in range(num_probes)]
        indices = torch.from_numpy(np.stack(draws))
    mask = torch.ones(indices.shape, dtype=torch.bool)
    if isinstance(attention_mask, Tensor) and attention_mask.shape == (num_probes, size):
        mask &= attention_mask.cpu().gather(1, indices).bool()
    if classes is not None:
        classes = classes.reshape(num_probes, size).gather(1, indices)
        mask &= classes != IGNORE_INDEX
    return Positions(class_dim, indices, mask, classes)


def _infer_class_dim(inputs: tuple[int, ...], outputs: tuple[int, ...]) -> int | None:
    """Return the dimension without which the outputs have the tokens or pixels of the inputs."""
    if len(outputs) == 2:
        return 1
    if outputs[1:] == inputs[2:]:  # a binary mask without a channel dimension
        return None
    is_first = outputs[2:] == inputs[2:]
    is_last = outputs[1:-1] in (inputs[1:-1], inputs[2:])
    if is_first != is_last:
        return 1 if is_first else -1
    usual = -1 if len(outputs) == 3 else 1
    warn_at_user_line(
        f"The class dimension of outputs of shape {outputs} is ambiguous; assuming dimension {usual}. Set "
        "`class_dim` to -1 for (batch, tokens, classes), or to 1 for (batch, classes, ...)."
    )
    return usual
