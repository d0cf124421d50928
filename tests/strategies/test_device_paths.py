"""The branches for accelerators and NCCL, run on the CPU with gloo, against NumPy."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.byzantine_training import exchange
from support.processes import run_ranks

from lightning_sgd.aggregation import MinMax
from lightning_sgd.functional.robust import stacked_rows
from lightning_sgd.functional.robust.robust_statistics import worker_momentum
from lightning_sgd.functional.robust.stacked_rows import BLOCK
from lightning_sgd.strategies._comm import all_to_all
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.failures import ExchangeError
from lightning_sgd.strategies.stochastic_sign import sign_vote
from lightning_sgd.strategies.stochastic_sign.compressors import Sign


@pytest.fixture
def as_device(monkeypatch):
    """Make tensors deny that they are on the CPU; the argument is the number of elements of a block."""

    def pretend(block):
        monkeypatch.setattr(torch.Tensor, "is_cpu", False)
        monkeypatch.setattr("lightning_sgd._tensors.devices.CHUNK", block)

    return pretend


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def test_norms_products_and_weighted_means_in_device_blocks(as_device):
    as_device(3 * 2 * BLOCK)
    rows = normal(3, 3 * BLOCK + 5)
    x = rows.double().numpy()
    assert [b.shape[1] for _, b in stacked_rows.column_blocks(rows)] == [2 * BLOCK, BLOCK + 5]
    np.testing.assert_allclose(stacked_rows.squared_row_norms(rows), (x * x).sum(1), rtol=1e-12)
    gram = (x - x[1]) @ (x - x[1]).T
    np.testing.assert_allclose(stacked_rows.row_gram(rows, 1), gram, rtol=1e-5)
    # Min-max moves as far from an honest row as these are from each other.
    sent = MinMax()(rows, rows[:1], torch.Generator()).numpy()
    diameter = max(np.linalg.norm(a - b) for a in x for b in x)
    assert np.linalg.norm(x - sent, axis=1).max() == pytest.approx(diameter, rel=1e-6)
    rows[1] = torch.nan
    mean = stacked_rows.combine(torch.tensor([[0.25, 0.0, 0.75]], dtype=torch.float64), rows)
    np.testing.assert_allclose(mean[0], 0.25 * x[0] + 0.75 * x[2], atol=1e-6)


def test_momentum_skips_rows_that_are_not_finite_without_a_check(as_device):
    as_device(4 * 64)
    momentum, gradient = normal(4, 150), normal(4, 150, seed=1)
    gradient[1, 0], gradient[2, 70], gradient[3, 149] = torch.nan, torch.inf, -torch.inf
    kept, sent = momentum.numpy().copy(), gradient.numpy().copy()
    kept[0] = sent[0] = 0.9 * kept[0] + 0.1 * sent[0]
    np.testing.assert_allclose(worker_momentum(momentum, gradient, 0.9, gradient), sent, atol=1e-6)
    np.testing.assert_allclose(momentum, kept, atol=1e-6)


@pytest.mark.parametrize("error_feedback", [False, True])
def test_votes_in_device_blocks(as_device, error_feedback):
    as_device(128)
    d = 301
    vote = sign_vote.SignVote(0, 1, "previous", error_feedback=error_feedback)
    vote.fit(d, None, 0)
    residual, expected = np.zeros(d), None
    for step, (num_workers, num_unused) in enumerate([(3, 0), (4, 150), (4, 0)]):
        rows, used = normal(num_workers, d, seed=step), np.arange(d) >= num_unused
        unused = torch.arange(vote.shard_size) < num_unused if num_unused else None
        planes = vote.draw(rows, num_workers, lambda gradient: gradient > 0)
        outcome = vote.decide([[p] for p in planes], num_workers, unused, torch.Generator())
        mean = np.sign(rows.numpy()).mean(0)
        if error_feedback:
            total = residual + mean
            expected = np.abs(total[used]).mean() * np.where(total >= 0, 1, -1)
            residual = np.where(used, total - expected, residual)
        else:
            expected = (
                np.sign(mean) if expected is None else np.where(mean, np.sign(mean), expected)
            )
        found = vote.decode(outcome[None], torch.empty(d)).numpy()
        np.testing.assert_allclose(found[used], expected[used], atol=1e-6)
        assert vote.tied == (mean == 0).mean()


def test_zeros_get_random_signs_without_being_counted(as_device):
    as_device(128)
    gradient = torch.tensor([-1.0, 0.0, 1.0]).repeat(1000)
    signs = Sign().draw(gradient, torch.Generator().manual_seed(0))
    assert signs.view(-1, 3).float().mean(0).tolist() == [0, pytest.approx(0.5, abs=0.06), 1]


@pytest.mark.ranks
def test_native_collectives_and_no_payload_before_the_check(tmp_path):
    n, size = 3, all_to_all.DIRECT_BYTES

    def work(rank):
        ours, rows, purpose = exchange(), normal(n, size, seed=rank), Purpose.GRADIENTS
        ours._is_gloo = False
        # In this process alone: neither messages, nor later a payload.
        torch.distributed.batch_isend_irecv = None
        received = torch.empty_like(rows)
        send, receive = dict(enumerate(rows)), dict(enumerate(received))
        notes = ours.all_to_all(send, receive, [rank], purpose, 0)
        mean, _ = ours.reduce_scatter_mean(rows, [], purpose, 0, layout=0)
        gathered = ours.all_gather(rows[0], purpose, 0)
        num_bytes, torch.distributed.all_to_all = ours.traffic.num_bytes, None
        with pytest.raises(ExchangeError, match="differs in its parameters"):
            ours.all_to_all(send, receive, [], purpose, 1, layout=rank)
        store = torch.distributed.HashStore()
        torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        return received, mean, gathered, notes, num_bytes

    sent = torch.stack([normal(n, size, seed=rank) for rank in range(n)])
    for rank, (received, mean, gathered, notes, num_bytes) in enumerate(
        run_ranks(work, n, tmp_path)
    ):
        assert torch.equal(received, sent[:, rank])
        torch.testing.assert_close(mean, sent[:, rank].mean(0))
        assert torch.equal(gathered, sent[:, 0])
        assert notes == [[0, 0], [1, 0], [2, 0]]
        assert num_bytes == (n - 1) * (3 * 4 * size + 2 * 5 * 8)
