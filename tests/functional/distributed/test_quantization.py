"""Packed blocks against hand-computed bytes and the bounds of rounding."""

import struct

import pytest
import torch

from lightning_sgd.functional.distributed.quantization import (
    add_unpacked_,
    pack_blocks,
    pack_with_feedback_,
    unpack_blocks,
)

KINDS = ["bf16", "int8", "int4"]


def blocks(num_blocks, seed=0):
    """Blocks whose magnitudes span twelve orders."""
    values = torch.randn(num_blocks, 256, generator=torch.Generator().manual_seed(seed))
    return values * torch.logspace(-6, 6, num_blocks)[:, None]


def test_the_bytes_of_a_block():
    block = torch.zeros(1, 256)
    block[0, [0, 1, 128]] = torch.tensor([-3.5, 1.2, 0.6])
    # The scale is 0.5, so the levels are -7, 2 and 1; they are stored plus 7, element i with i + 128.
    expected = bytes([0x08, 0x97, *[0x77] * 126]) + struct.pack("=f", 0.5)
    assert bytes(pack_blocks(block, "int4")[0].tolist()) == expected


@pytest.mark.parametrize(
    ("kind", "size", "error"), [("bf16", 512, 2**-8), ("int8", 260, 1 / 254), ("int4", 132, 1 / 14)]
)
def test_size_and_error(kind, size, error):
    values = blocks(50)
    packed = pack_blocks(values, kind)
    assert (packed.shape, packed.dtype) == ((50, size), torch.uint8)
    relative = (unpack_blocks(packed, kind) - values).abs().amax(1) / values.abs().amax(1)
    assert error / 2 < relative.max() <= error * 1.001


@pytest.mark.parametrize("kind", KINDS)
def test_zeros_stay_zeros_and_nonfinite_numbers_are_not_hidden(kind):
    values = torch.zeros(4, 256)
    values[1, 3], values[2, 5], values[3, 7] = torch.nan, -torch.inf, 1e-45
    decoded = unpack_blocks(pack_blocks(values, kind), kind)
    assert not decoded[0].any()
    assert decoded.isfinite().all(dim=1).tolist() == [True, False, False, True]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("num_blocks", [0, 1, 1025])
def test_feedback_delivers_what_one_round_would_round_to_zero(kind, num_blocks):
    values = torch.full((num_blocks, 256), 0.001, dtype=torch.float64)
    values[:, 0] = 1.0
    residual, total = torch.zeros_like(values), torch.zeros_like(values)
    for _ in range(20):
        add_unpacked_(total, pack_with_feedback_(residual.add_(values), kind), kind)
    torch.testing.assert_close(total + residual, 20 * values, rtol=0, atol=1e-12)
    assert (residual.abs() <= {"bf16": 2**-8, "int8": 1 / 254, "int4": 1 / 14}[kind] * 1.001).all()
