"""Decide which rows are for training, validation and test."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray  # noqa: TC002 - a NamedTuple resolves its annotations

from lightning_sgd._inputs.validation import Words, expect


class Split(NamedTuple):
    """Row indices of each split, in ascending order."""

    train: NDArray[np.int64]
    val: NDArray[np.int64]
    test: NDArray[np.int64]


def split_rows(
    num_rows: int,
    val_fraction: float,
    test_fraction: float,
    seed: int,
    classes: NDArray[Any] | None = None,
    groups: NDArray[Any] | None = None,
) -> Split:
    """Split rows at random, stratified by class or keeping groups together.

    Args:
        num_rows: Number of rows [n].
        val_fraction: Fraction used for validation.
        test_fraction: Fraction used for testing.
        seed: Random seed.
        classes: Class index of each row, shape (n,).
        groups: Zero-based group index of each row, shape (n,). If given, ``classes`` is ignored.

    Example:
        >>> classes = np.arange(20) % 2
        >>> split = split_rows(20, 0.2, 0.2, seed=0, classes=classes)
        >>> [len(part) for part in split], [int(classes[part].sum()) for part in split]
        ([12, 4, 4], [6, 2, 2])
    """
    num_items = num_rows if groups is None else int(groups.max()) + 1
    generator = torch.Generator().manual_seed(seed)
    order = torch.randperm(num_items, generator=generator).numpy()
    if classes is not None and groups is None:
        # With the rows of a class side by side, every n-th row is a fair share of each.
        order = order[np.argsort(classes[order], kind="stable")]
    rest, test = _every_nth(order, test_fraction)
    train, val = _every_nth(rest, val_fraction / (1 - test_fraction))
    got = Words(f"{num_items} {'rows' if groups is None else 'groups'}")
    remedy = "Nothing is left for training. Add data, or set a held-out fraction to 0."
    expect(len(train) > 0, "path", "a larger table", got, remedy)
    if groups is not None:
        return Split(*(np.flatnonzero(np.isin(groups, part)) for part in (train, val, test)))
    return Split(*(np.sort(part) for part in (train, val, test)))


def _every_nth(
    order: NDArray[np.int64], fraction: float
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Take a fraction out at even distances; return what remains, and what was taken."""
    # A little more than the fraction, because 0.1 * 30 is less than 3 for a computer.
    passed = np.floor(np.arange(len(order) + 1) * fraction + 1e-9)
    taken = np.diff(passed) > 0
    if fraction and len(order):
        taken[-1] |= not taken.any()  # at least one
    return order[~taken], order[taken]
