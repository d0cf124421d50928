"""The distance between samples, which limits the perturbations that any classifier can tolerate."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd.functional.adversarial.perturbation_sets import Norm

MAX_DISTANCES = 2**24
"""Distances that are held at a time."""


@check_arguments
def separation_margin(inputs: Tensor, labels: Tensor | None = None, norm: Norm = "l2") -> float:
    """Compute the smallest distance between two samples, or between two with different labels [δ].

    If two classes are δ apart, the ε-balls around their samples are disjoint for ε < δ/2, which perfect robust accuracy
    requires. The theorem of Zhang et al. assumes this separation for all pairs of training samples.

    Cost: all n(n − 1)/2 distances.

    Args:
        inputs: Samples of shape (n, ...).
        labels: Class labels of shape (n,), where -100 is ignored; if omitted, all pairs are compared.
        norm: ``l2`` or ``linf``, as in :class:`~lightning_sgd.LpAttack`.

    Returns:
        The distance; infinite if there is no pair.

    Raises:
        ValueError: If an argument is unknown, or there is not one label for each sample.

    Example:
        >>> separation_margin(torch.tensor([[0.0, 0.0], [1.0, 0.0], [3.0, 0.0]]))
        1.0

    Reference:
        Yi Zhang et al. Over-parameterized Adversarial Training: An Analysis Overcoming the Curse of Dimensionality.
        NeurIPS 2020.
    """
    expect_one_of(norm, Norm, "norm")
    if labels is not None:
        shape = tuple(labels.shape)
        remedy = "Pass one label per sample."
        expect(shape == (len(inputs),), "labels", f"of shape ({len(inputs)},)", shape, remedy)
        is_labeled = labels.long() != IGNORE_INDEX
        inputs, labels = inputs[is_labeled], labels[is_labeled]
    rows = inputs.flatten(1) if inputs.ndim > 1 else inputs[:, None]
    remedy = "Check the data for NaN and Inf."
    expect(bool(rows.isfinite().all()), "inputs", "finite", inputs, remedy)
    if rows.dtype in (torch.float16, torch.bfloat16):
        rows = rows.float()
    smallest = math.inf
    power = 2.0 if norm == "l2" else math.inf
    size = max(1, MAX_DISTANCES // max(1, len(rows)))
    for begin in range(0, len(rows), size):
        part = rows[begin : begin + size]
        # By differences: the faster way by products loses the digits of small distances.
        mode = "donot_use_mm_for_euclid_dist"
        distances = torch.cdist(part, rows, p=power, compute_mode=mode)
        numbers = torch.arange(len(rows), device=rows.device)
        counts = numbers[begin : begin + size, None] < numbers
        if labels is not None:
            counts &= labels[begin : begin + size, None] != labels
        if bool(counts.any()):
            smallest = min(smallest, float(distances[counts].min()))
    return smallest
