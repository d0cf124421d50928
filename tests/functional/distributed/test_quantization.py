"""Packed blocks against hand-computed bytes and the bounds of rounding."""

import struct
from typing import get_args

import numpy as np
import pytest
import torch
from support.few_bits import average_, pack_blocks, unpack_blocks
from support.markers import in_full_matrix

from lightning_sgd._tensors import devices
from lightning_sgd.functional.distributed.error_feedback import ErrorFeedback
from lightning_sgd.functional.distributed.quantization import (
    FORMATS,
    Compression,
    in_chunks,
    rotate,
)

KINDS = ["bf16", "int8", "int4"]
ALL = [*KINDS, "int2", "int1"]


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


@pytest.mark.parametrize("kind", ALL)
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
        total += unpack_blocks(pack_blocks(values, kind, residual), kind)
    torch.testing.assert_close(total + residual, 20 * values, rtol=0, atol=1e-12)
    assert (residual.abs() <= {"bf16": 2**-8, "int8": 1 / 254, "int4": 1 / 14}[kind] * 1.001).all()


def rounded(values, kind):
    if kind == "bf16":
        return values.bfloat16().float()
    rows = values.numpy()
    scales = np.abs(rows).max(axis=1, keepdims=True) / np.float32({"int8": 127, "int4": 7}[kind])
    return torch.from_numpy(np.rint(rows / scales) * scales)


def test_the_argument_offers_every_format():
    assert list(get_args(Compression)) == list(FORMATS) == ALL


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("num_blocks", [0, 1, 2, 5])
def test_any_number_of_blocks_is_rounded_as_numpy_does(kind, num_blocks, monkeypatch):
    monkeypatch.setattr(devices, "CPU_CHUNK", 512)
    values = blocks(7)
    packed = pack_blocks(values, kind, residual := torch.zeros_like(values))
    origin = torch.linspace(-1, 1, 256 * num_blocks).view(-1, 256)
    expected = origin + rounded(values, kind)[:num_blocks]
    in_chunks(FORMATS[kind].apply, packed, origin, origin)
    assert torch.equal(origin, expected)
    lost = (values - rounded(values, kind) - residual).abs().amax(1)
    assert (lost <= 2**-23 * values.abs().amax(1)).all()


@pytest.mark.parametrize("kind", ALL)
@pytest.mark.parametrize("value", [1.0, torch.nan, torch.inf, -torch.inf])
def test_the_probe_finds_what_is_not_finite(kind, value):
    values = blocks(3)
    values[1, 200] = value
    assert FORMATS[kind].probe(pack_blocks(values, kind)).isfinite() == (value == 1)


@pytest.mark.parametrize("kind", ["int8", "int4"])
def test_the_feedback_of_unused_weights_never_becomes_subnormal(kind):
    residual = blocks(4)
    for _ in range(100):
        packed = pack_blocks(torch.zeros(4, 256), kind, residual)
    assert not unpack_blocks(packed, kind).any()
    assert residual.abs().max() < 1e-29
    assert residual[residual != 0].abs().median() > torch.finfo().tiny


@pytest.mark.parametrize("kind", KINDS)
def test_three_ranks_lose_nothing_in_either_direction(kind):
    ranks, generator = (
        [ErrorFeedback(FORMATS[kind]) for _ in range(3)],
        torch.Generator().manual_seed(0),
    )
    origin, exact = torch.zeros(2, 1000, dtype=torch.float64)
    for _ in range(10):
        moves = torch.randn(3, 1000, generator=generator, dtype=torch.float64)
        average_(origin, moves, ranks)
        exact += moves.mean(dim=0)
    owed = sum(x.residuals["sent 0"] for x in ranks) / 3
    owed += torch.cat([x.residuals["returned 0"] for x in ranks])
    torch.testing.assert_close(origin + owed.flatten()[:1000], exact, rtol=0, atol=1e-12)


@pytest.mark.parametrize("is_finite", [True, in_full_matrix(False)])
@pytest.mark.parametrize("kind", ALL)
def test_each_function_of_a_format_is_one_graph(kind, is_finite):
    wire, graphs = FORMATS[kind], []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    def traced(function):
        return torch.compile(function, fullgraph=True, backend=backend)

    torch.compiler.reset()
    origin, moved = torch.randn(2, 5, 256, generator=torch.Generator().manual_seed(0))
    sent, returned = torch.zeros(6, 256), torch.zeros(3, 256)
    rows = torch.empty(6, wire.block_bytes, dtype=torch.uint8)
    mean, out = torch.empty_like(rows[:3]), torch.empty(3, 256)
    traced(wire.encode)(origin + moved, origin, sent, rows, is_finite=is_finite)
    traced(wire.combine)(rows.view(2, 3, -1), returned, mean)
    traced(wire.apply)(mean, origin[:3], out)
    assert len(graphs) == 3
    assert torch.equal(out, origin[:3] + unpack_blocks(mean, kind))
    # What has arrived and what waits add up to the mean. The sixth block has not moved.
    owed = sent.view(2, 3, 256).mean(dim=0) + returned
    owed = rotate(owed) if wire.is_rotated else owed
    expected = torch.cat([moved, torch.zeros(1, 256)]).view(2, 3, 256).mean(dim=0)
    torch.testing.assert_close(out - origin[:3] + owed, expected)
