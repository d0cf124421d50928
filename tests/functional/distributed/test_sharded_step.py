"""Slices: every element belongs to one rank, and comes back to its place."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from lightning_sgd.functional.distributed.sharded_step import SliceTable, cut, join, slice_bounds

SHAPES = st.lists(st.lists(st.integers(0, 4), max_size=3), min_size=1, max_size=5)


def numbered(shapes):
    """Tensors in which every element has a number of its own."""
    start, made = 1, []
    for shape in map(torch.Size, shapes):
        made.append(torch.arange(start, start + shape.numel()).float().view(shape))
        start += shape.numel()
    return made


@given(st.integers(0, 50), st.integers(1, 9))
def test_slices_are_consecutive_and_no_longer_than_a_fair_share(size, num_ranks):
    bounds = [slice_bounds(size, rank, num_ranks) for rank in range(num_ranks)]
    assert [i for begin, end in bounds for i in range(begin, end)] == list(range(size))
    assert all(end - begin < size / num_ranks + 1 for begin, end in bounds)


@given(SHAPES, st.integers(1, 7))
def test_a_matrix_has_the_slices_of_a_rank_in_its_row(shapes, num_ranks):
    tensors = numbered(shapes)
    table = SliceTable([x.shape for x in tensors], num_ranks)
    matrix = table.pack(tensors)
    assert matrix.shape == (num_ranks, table.row_size)
    # A slice is a stretch of the flattened tensor: NumPy's way to cut, apart from where shorter parts are.
    for rank, row in enumerate(matrix):
        for view, tensor in zip(table.views(row, rank), tensors, strict=True):
            begin, end = slice_bounds(tensor.numel(), rank, num_ranks)
            assert view.tolist() == tensor.flatten().tolist()[begin:end]
    assert matrix.sum() == sum(x.sum() for x in tensors)  # what is added is zero
    into = [torch.full_like(x, -1.0) for x in tensors]
    table.unpack(matrix, into)
    assert all(map(torch.equal, into, tensors))


@given(SHAPES, st.integers(1, 7), st.lists(st.integers(1, 3), max_size=2))
def test_what_is_cut_can_be_joined(shapes, num_ranks, before):
    for tensor in numbered(shapes):
        rows = torch.randn((*before, *tensor.shape))
        slices = [cut(rows, tensor.shape, rank, num_ranks) for rank in range(num_ranks)]
        assert all(part.ndim == len(before) + 1 for part in slices)
        assert torch.equal(join(slices, tensor.shape), rows)


def test_missing_tensors_are_zeros():
    table = SliceTable([torch.Size([2]), torch.Size([3])], 2)
    assert table.pack([None, torch.ones(3)]).tolist() == [[0, 1, 1], [0, 1, 0]]
    assert table.pack([None, None], torch.float64).dtype == torch.float64


def test_other_strides_and_types():
    weight = torch.randn(2, 3, 4, 4).to(memory_format=torch.channels_last)
    table = SliceTable([weight.shape], 4)
    matrix = table.pack([weight.bfloat16()], torch.float32)
    into = torch.zeros_like(weight)
    assert not into.is_contiguous()
    table.unpack(matrix, [into])
    assert torch.equal(into, weight.bfloat16().float())


def test_a_slice_is_a_copy():
    tensor = torch.zeros(4)
    cut(tensor, tensor.shape, 0, 1).fill_(1.0)
    assert not tensor.any()
    with pytest.raises(RuntimeError):
        join([torch.zeros(2), torch.zeros(1)], torch.Size([4]))


def test_a_row_has_the_widest_dtype_also_of_empty_slices_and_under_autocast():
    table = SliceTable([torch.Size([3]), torch.Size([1]), torch.Size([2])], num_ranks=2)
    with torch.autocast("cpu"):
        row = table.row_of(
            [torch.tensor([3.0]).half(), torch.empty(0).double(), torch.tensor([5.0])]
        )
    assert (row.tolist(), row.dtype) == ([3, 0, 0, 5], torch.float64)
