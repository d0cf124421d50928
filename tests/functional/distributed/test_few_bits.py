"""int2 and int1 against hand-computed bytes and NumPy, and their error feedback over thousands of rounds."""

import numpy as np
import pytest
import torch
from support import few_bits
from support.few_bits import average_, pack_blocks, unpack_blocks
from support.markers import in_full_matrix

from lightning_sgd._tensors import devices
from lightning_sgd.functional.distributed.error_feedback import ErrorFeedback
from lightning_sgd.functional.distributed.quantization import FORMATS

each_format = pytest.mark.parametrize("kind", ["int2", "int1"])


def test_the_bytes_of_a_block():
    block = torch.tensor([-7.0, 1.0, 7.0, -1.0]).repeat_interleave(64)[None]
    # The rotation keeps 64 equal numbers. The levels are -3, 1, 3, -1 and -1, 1, 1, -1, so the unbiased scales are
    # 100 / 44 and 100 / 16, or 0x4011 and 0x40C8 in bfloat16.
    assert pack_blocks(block, "int2").tolist() == [[0b01_11_10_00] * 64 + [0x11, 0x40]]
    assert pack_blocks(block, "int1").tolist() == [[0b00_11_11_00] * 32 + [0xC8, 0x40]]
    decoded = unpack_blocks(pack_blocks(block, "int2"), "int2")
    assert decoded[0, ::64].tolist() == [2.265625 * level for level in (-3, 1, 3, -1)]


@each_format
@pytest.mark.parametrize("sizes", [[65], [256], [1300], [70, 512, 300, 256, 90]])
def test_rounds_of_any_length_are_those_of_numpy(kind, sizes, monkeypatch):
    length = sum(sizes)
    monkeypatch.setattr(devices, "CPU_CHUNK", 512)
    ranks, exchange = (
        [ErrorFeedback(FORMATS[kind]) for _ in range(4)],
        few_bits.Exchange(kind, sizes),
    )
    origin, expected = torch.zeros(length, dtype=torch.float64), np.zeros(length)
    for moves in np.random.default_rng(0).normal(size=(10, 4, length)) * np.logspace(-6, 6, length):
        average_(origin, torch.from_numpy(moves), ranks, sizes)
        expected += exchange(moves)
        np.testing.assert_array_equal(origin, expected)


@each_format
def test_decoding_is_exact_under_autocast_and_with_fast_matrix_products(kind):
    values = torch.randn(40, 256, generator=torch.Generator().manual_seed(0))
    packed = pack_blocks(values.double(), kind)
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.autocast("cpu"):
            out = unpack_blocks(packed, kind).flatten()
    finally:
        torch.set_float32_matmul_precision("highest")
    expected = few_bits.rotated(
        few_bits.unbiased(few_bits.rotated(values.double().numpy().ravel()), kind)
    )
    np.testing.assert_array_equal(out, expected)


LAGS = {
    "Gaussian": (0.8, 1.5),
    "heavy tails": (0.9, 2.0),
    "rarely used rows": (1.3, 3.0),
    "one steady outlier": (2.4, 3.5),
    "five steady outliers": (3.7, 6.0),
    "all steady": (6.8, 9.6),
    "all equal": (0.01, 0.01),
    "padded": (0.9, 1.5),
}
"""Limits for int2 and int1 on the error that waits, in displacements of one round.

With an eighth fed back, it is twice a round's rounding error if that is random, and up to eight times if it is steady.
"""


@pytest.mark.parametrize("kind", ["int2", in_full_matrix("int1")])
def test_the_feedback_stays_bounded(kind):
    rng, num_rounds = np.random.default_rng(0), 3000
    moves = rng.normal(size=(num_rounds, 2, len(LAGS), 256))
    moves[:, :, 1] = rng.standard_t(2, (num_rounds, 2, 256))
    moves[:, :, 2] *= (rng.random((num_rounds, 2, 1)) < 0.05) * (np.arange(256) < 64)
    moves[:, :, 3, 5], moves[:, :, 4, :200:40] = 100, 100 * rng.normal(size=5)
    moves[:, :, 5], moves[:, :, 6] = rng.normal(size=256), 1
    moves = torch.from_numpy(moves).flatten(2)[..., :-200]
    ranks, lag = [ErrorFeedback(FORMATS[kind]) for _ in range(2)], torch.zeros_like(moves[0, 0])
    lags = []
    for each in moves:
        average_(lag, each, ranks)
        lags.append(lag.sub_(each.mean(dim=0)).clone())
    late = (x[-1000:].square().split(256, dim=-1) for x in (torch.stack(lags), moves))
    found = {
        name: float(a.mean() / b.mean()) ** 0.5 for name, a, b in zip(LAGS, *late, strict=True)
    }
    assert all(found[name] < limits[kind == "int1"] for name, limits in LAGS.items()), str(found)


@pytest.mark.parametrize("kind", [in_full_matrix("int2"), "int1"])
def test_unused_blocks_stay_and_used_ones_come_to_rest_without_subnormal_numbers(kind):
    ranks, origin = [ErrorFeedback(FORMATS[kind]) for _ in range(2)], torch.zeros(4 * 256)
    moves = torch.randn(2, 4 * 256, generator=torch.Generator().manual_seed(0))
    moves[:, :511] = 0
    for index in range(1500):
        average_(origin, moves * (index == 0), ranks)
        assert not origin[:256].any()
    torch.testing.assert_close(origin, moves.mean(dim=0))
    for residual in ranks[0].residuals.values():
        assert not unpack_blocks(pack_blocks(0 * residual, kind, residual.clone()), kind).any()
        assert residual[residual != 0].square().median() > torch.finfo().tiny
