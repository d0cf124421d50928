"""Records on drawn gradients: rare events and skewed data stay ordinary, and faults do not."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from support.markers import in_full_matrix

from lightning_sgd.functional.robust.records import WorkerRecords


def left_out(steps, beta=0.0, num_shards=1):
    """Return for each step and worker whether its record is unusual, given gradients of shape (T, N, d)."""
    shards = [WorkerRecords(beta) for _ in range(num_shards)]
    workers = list(range(steps.shape[1]))
    momenta = 0
    found = []
    for gradients in steps:
        momenta = beta * momenta + (1 - beta) * gradients if beta else gradients
        rows = torch.from_numpy(momenta).float()
        parts = rows.tensor_split(num_shards, dim=1)
        products = sum(x.measure(part, workers) for x, part in zip(shards, parts, strict=True))
        norms = np.linalg.norm(momenta, axis=1).tolist()
        records, *_ = (each.judge(norms, products) for each in shards)
        found.append(
            [i not in records or records[i].is_large or records[i].is_biased for i in workers]
        )
    return np.array(found)


def healthy(num_steps, num_workers=4, size=40):
    """A common direction under noise of the same length."""
    return 1 + np.random.default_rng(0).normal(size=(num_steps, num_workers, size))


def logistic(rate, num_steps, num_workers):
    """The gradients of a logistic regression at its optimum, on batches of 16."""
    rng = np.random.default_rng(1)
    x = rng.normal(size=(num_steps, num_workers, 16, 5))
    x[..., 0] = 1
    errors = rate - (rng.random(x.shape[:-1]) < rate)
    return (errors[..., None] * x).mean(axis=2)


@pytest.mark.parametrize("beta", [0.0, in_full_matrix(0.9)])
@pytest.mark.parametrize("num_workers", [4, in_full_matrix(3), in_full_matrix(32)])
@pytest.mark.parametrize("rate", [0.05, 0.01, 0.004])
def test_rare_events_leave_every_record_ordinary(rate, num_workers, beta):
    assert not left_out(logistic(rate, 600, num_workers), beta).any()


def test_a_few_rare_samples_at_the_start_are_no_bias():
    steps = healthy(40) + 10
    steps[:4, 1] *= -2
    assert not left_out(steps).any()


def test_events_that_are_huge_are_trained_on_once_half_of_the_workers_have_had_one():
    steps = healthy(200)
    events = [(10 + 20 * i, i % 4) for i in range(9)]
    for event in events:
        steps[event] *= 500
    assert list(map(tuple, np.argwhere(left_out(steps)))) == events[:2]


def test_faults_that_no_data_explains_never_become_ordinary():
    steps = healthy(60)
    events = [(i, i % 4) for i in range(60)]
    for event in events:
        steps[event] *= 1e6
    assert list(map(tuple, np.argwhere(left_out(steps)))) == events


@pytest.mark.parametrize("num_workers", [3, 4, 16])
def test_workers_that_all_have_their_own_data_are_ordinary(num_workers):
    own = 3 * np.random.default_rng(2).normal(size=(num_workers, 40))
    assert not left_out(healthy(300, num_workers) - 1 + own - own.mean(axis=0)).any()


@pytest.mark.parametrize("num_workers", [2, 3, 4, 64])
@pytest.mark.parametrize("step", [0, 20])
@pytest.mark.parametrize("factor", [200.0, 1e30, math.inf, math.nan])
def test_one_huge_gradient_is_left_out_alone(factor, step, num_workers):
    steps = healthy(30, num_workers)
    steps[step, 1] *= factor
    found = np.argwhere(left_out(steps)).tolist()
    # A single usable row is not compared.
    assert [step, 1] in found
    assert len(found) == 1 + (num_workers == 2 and not math.isfinite(factor))


def test_a_momentum_stays_out_while_it_holds_a_huge_gradient():
    steps = healthy(200)
    steps[20, 1] *= 1e6
    found = left_out(steps, beta=0.9)
    remainder = 0.1 * 1e6 * 0.9 ** np.arange(180)  # in units of one gradient
    assert found[20:, 1][remainder > 4].all()
    assert not found[20:, 1][remainder < 1].any()
    assert not found[:, [0, 2, 3]].any()


@pytest.mark.parametrize("beta", [0.0, in_full_matrix(0.9)])
@pytest.mark.parametrize(("factor", "delay"), [(10.0, 15), (-10.0, 15), (-1.0, 70)])
def test_a_faulty_worker_is_left_out_until_it_recovers(factor, delay, beta):
    steps = healthy(500)
    steps[50:200, 2] *= factor
    found = left_out(steps, beta)
    assert not found[:50].any()
    assert found[50 + delay : 200, 2].all()
    assert not found[450:].any()
    assert not found[:, [0, 1, 3]].any()


def test_a_worker_with_occasional_faults_loses_only_those():
    steps = healthy(300)
    steps[::10, 2] *= 10
    found = left_out(steps)[100:]
    assert np.argwhere(found).tolist() == [[step, 2] for step in range(0, 200, 10)]


def test_shards_decide_as_the_whole_does():
    steps = healthy(60, 8)
    steps[:, [2, 5]] *= -1
    whole = left_out(steps)
    assert whole[-1].nonzero()[0].tolist() == [2, 5]
    assert (left_out(steps, num_shards=3) == whole).all()
