"""Chunks for temporary copies. Meta tensors take the path of accelerators."""

from __future__ import annotations

import pytest
import torch

from lightning_sgd.functional.optim import kernels, ml_bfgs
from lightning_sgd.functional.optim.ml_bfgs import column_chunks


@pytest.fixture(autouse=True)
def small_portions(monkeypatch):
    for module in (kernels, ml_bfgs):
        monkeypatch.setattr(module, "CHUNK", 24)


def meta(*shape):
    return torch.empty(shape, device="meta")


@pytest.mark.parametrize(
    ("tensor", "whole_rows", "shapes"),
    [
        (meta(5, 10), False, [(24,), (24,), (2,)]),
        (meta(5, 10), True, [(2, 10), (2, 10), (1, 10)]),
        (meta(2, 30), True, [(1, 30), (1, 30)]),
        (
            meta(3, 3, 2, 2).to(memory_format=torch.channels_last),
            False,
            [(2, 3, 2, 2), (1, 3, 2, 2)],
        ),
        # Its rows would have gaps, which a fused kernel does not skip.
        (meta(10, 5).T, False, [(5, 10)]),
    ],
)
def test_small_tensors_are_joined_and_large_ones_cut(tensor, whole_rows, shapes):
    tensors = [meta(3), meta(4), tensor, meta(1)]
    found = [
        (indices, [each.shape for each in chunk])
        for indices, (chunk, _) in kernels.portions((tensors, tensors), None, whole_rows=whole_rows)
    ]
    assert found == [([0, 1], [(3,), (4,)]), *(([2], [shape]) for shape in shapes), ([3], [(1,)])]


def test_only_what_is_copied_is_cut():
    wide, rows = [meta(50)], meta(4, 13)
    assert [len(x) for _, [x] in kernels.converted(wide, wide)] == [50]
    halves = [(len(x), x.dtype) for _, [x] in kernels.converted(wide, [meta(50).half()])]
    assert halves == [(24, torch.float32), (24, torch.float32), (2, torch.float32)]
    assert [len(x) for _, x in column_chunks(rows, rows[0], copies=False)] == [13]
    assert [len(x) for _, x in column_chunks(rows, rows[0], copies=True)] == [6, 6, 1]
