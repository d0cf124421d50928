"""The branches that votes and robust rules take on a device, against NumPy and SciPy."""

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist
from support.devices.training import CHUNK, small_chunks

from lightning_sgd.aggregation import get_aggregator
from lightning_sgd.functional.distributed.sign_votes import (
    counts,
    pack_signs,
    unpack_signs,
    write_signs,
)
from lightning_sgd.strategies.byzantine.sharded_rule import ShardedRule

BYTES = np.arange(256, dtype=np.uint8)
BITS = np.unpackbits(BYTES, bitorder="little").astype(bool)


@pytest.mark.parametrize(
    "select",
    [
        lambda x: x,
        lambda x: x[:0],
        lambda x: x[-8:],
        lambda x: x[-11:],
        lambda x: x[3:1003],
        lambda x: x[::2],
        lambda x: x.reshape(32, 64).T,
        lambda x: x.reshape(4, 8, 64)[..., :61],
    ],
)
def test_signs_are_packed_as_by_numpy(select, device):
    signs = select(BITS)
    packed = pack_signs(select(torch.from_numpy(BITS).to(device)))
    assert np.array_equal(packed.cpu(), np.packbits(signs, axis=-1, bitorder="little"))
    assert packed.stride(-1) == 1
    assert np.array_equal(unpack_signs(packed, signs.shape[-1]).cpu(), signs)


@pytest.mark.parametrize("num", [0, 5, 8, 2 * CHUNK + 13])
@pytest.mark.parametrize(("dtype", "scale"), [(torch.int8, None), (torch.float32, 0.375)])
def test_signs_are_written_as_numbers(num, dtype, scale, device):
    packed = np.random.default_rng(0).integers(256, size=num // 8 + 2, dtype=np.uint8)
    out = torch.zeros(num + 1, dtype=dtype, device=device)
    with small_chunks():
        write_signs(
            out[:-1],
            torch.from_numpy(packed).to(device),
            scale and torch.tensor(scale, device=device),
        )
    expected = (2.0 * np.unpackbits(packed, bitorder="little")[:num] - 1) * (scale or 1)
    assert out.cpu().tolist() == [*expected, 0]


@pytest.mark.parametrize(("num_digits", "dtype"), [(8, torch.uint8), (10, torch.int32)])
def test_counts_do_not_overflow(num_digits, dtype, device):
    numbers = np.arange(2**num_digits)
    planes = [np.packbits(numbers >> i & 1, bitorder="little") for i in range(num_digits)]
    found = counts([torch.from_numpy(x).to(device) for x in planes], len(numbers), dtype=dtype)
    assert np.array_equal(found.cpu(), numbers)


@pytest.mark.parametrize("faulty", [0, 3])
# Not −1: a reversed row may have the median norm, and is then the one that is subtracted, as on the CPU.
@pytest.mark.parametrize("factor", [1, -1.01, 0, 1e3, 1e30, np.inf, np.nan])
@pytest.mark.parametrize("length", [100, 70_000])
def test_no_faulty_row_drowns_the_distances_between_the_others(faulty, factor, length, device):
    noise = np.random.default_rng(0).normal(size=(7, length))
    rows = (1e4 + noise * np.array([[4], [5], [6], [7], [3], [1], [8]])).astype(np.float32)
    rows[faulty] *= factor
    columns, rule = torch.from_numpy(rows).to(device), ShardedRule(get_aggregator("krum", 1))
    honest = [i for i in range(7) if i != faulty]
    gram = rule._measure(columns, None, None, 0, 1)[1].numpy()[honest][:, honest]
    squares = gram.diagonal()[:, None] + gram.diagonal() - 2 * gram
    assert squares == pytest.approx(cdist(rows[honest], rows[honest], "sqeuclidean"), rel=1e-4)
    result = rule.carry_out(rule.decide(columns, [0], None, None, 0), columns, None)
    assert np.array_equal(result.cpu(), rows[5])  # the one with the least noise


def test_a_rule_without_inner_products(device):
    rows = np.random.default_rng(0).normal(size=(5, 100)).astype(np.float32)
    columns, rule = torch.from_numpy(rows).to(device), ShardedRule(get_aggregator("median", 1))
    result = rule.carry_out(rule.decide(columns, [0], None, None, 0), columns, None)
    assert np.array_equal(result.cpu(), np.median(rows, axis=0))
