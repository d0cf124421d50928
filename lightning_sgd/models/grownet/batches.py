"""Unpack the batch formats that GrowNet accepts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.samples import worker_settings

Labels: TypeAlias = tuple[Tensor, Tensor | None, Tensor | None]
"""Targets, weights and groups."""
Batch: TypeAlias = Sequence[Tensor | None] | Mapping[str, Tensor] | Tensor


class Rows(NamedTuple):
    """Rows of a table.

    Attributes:
        features: Shape (b, d).
        target: Shape (b,) or (b, O).
        weight: Shape (b,).
        group: Number of each row's group, shape (b,).
    """

    features: Tensor
    target: Tensor | None = None
    weight: Tensor | None = None
    group: Tensor | None = None


def read_batch(batch: Batch) -> Rows:
    """Read a batch: ``x``, ``(x, y)``, ``(x, y, weight)``, ``(x, y, weight, group)``, or a dictionary with these."""
    if isinstance(batch, Tensor):
        return Rows(batch)
    if isinstance(batch, Mapping):
        is_known = "features" in batch and set(batch) <= set(Rows._fields)
        remedy = "A tuple `(x, y, weight, group)` also works; the last two are optional."
        keys = "a dictionary with the keys features, target, weight and group"
        expect(is_known, "batch", keys, list(batch), remedy)
        return Rows(**batch)
    remedy = "Pass `(x, y)`, `(x, y, weight)` or `(x, y, weight, group)`."
    expect(1 <= len(batch) <= len(Rows._fields), "batch", "1 to 4 tensors", len(batch), remedy)
    return Rows(*batch)  # type: ignore[arg-type]  # the features are a tensor


def read_rows(batch: Batch) -> tuple[Tensor, Labels]:
    """Read a batch that must have targets: its features, and what a loss needs beside the scores."""
    x, target, weight, group = read_batch(batch)
    remedy = "Use `(x, y)` batches. Targets are optional only for prediction."
    expect(target is not None, "batch", "inputs and targets", Words("inputs alone"), remedy)
    assert target is not None
    return x, (target, weight, group)


def read_targets(loader: Any, device: torch.device) -> tuple[Tensor, Tensor | None]:
    """Read the targets and weights of all training data, without touching the loader or a random state."""
    # A loader of its own: every rank sees all rows, each once, and the order of the training stays as it is.
    if getattr(loader, "batch_size", None) is not None:
        loader = DataLoader(
            loader.dataset,
            batch_size=4096,
            collate_fn=loader.collate_fn,
            generator=torch.Generator(),
            **worker_settings(loader),
        )
    with random_states_kept([device]):
        labels = [read_rows(batch)[1] for batch in loader]
    weights = [weight for _, weight, _ in labels if weight is not None]
    return torch.cat([target for target, *_ in labels]), torch.cat(weights) if weights else None
