"""The plan of doubled batches: the paper's counts, and its risk by the exact recursion in dense algebra."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch
from support.least_squares import fourth_moment, risks

from lightning_sgd.functional.step_size.batch_doubling import doubling_plan
from lightning_sgd.functional.step_size.least_squares import constants_of_moments

H = np.diag([1.0, 0.8, 0.65, 0.5])
CONSTANTS = constants_of_moments(*map(torch.from_numpy, (H, fourth_moment(H, np.eye(4)), 0.01 * H)))


@pytest.mark.oracle
def test_the_published_plan():
    plan = doubling_plan(CONSTANTS, 26_112)
    assert [phase.batch_size for phase in plan] == [6, 12, 24, 48, 96, 192, 384]
    assert {phase.num_steps for phase in plan} == {34}
    assert [phase.start for phase in plan] == list(range(0, 238, 34))
    assert [phase.average_from for phase in plan] == [None] * 6 + [221]
    assert sum(phase.num_steps * phase.batch_size for phase in plan) == 25_908


def test_its_risk():
    phi = np.ones((4, 4))
    *phases, final = doubling_plan(CONSTANTS, 26_112)
    for phase in phases:
        _, risk, phi = risks(H, 0.01 * H, phi, phase.lr, phase.batch_size, phase.num_steps, 0)
    assert risk == pytest.approx(6.344e-5, rel=2e-4)
    tail = final.average_from - final.start
    average, *_ = risks(H, 0.01 * H, phi, final.lr, final.batch_size, final.num_steps, tail)
    assert average == pytest.approx(2.9689e-6, rel=2e-4)


@pytest.mark.parametrize("num_samples", [409, 816, 1000, 26_111, 10**6])
def test_no_more_samples_than_there_are(num_samples):
    plan = doubling_plan(CONSTANTS, num_samples)
    assert sum(phase.num_steps * phase.batch_size for phase in plan) <= num_samples
    sizes = [phase.batch_size for phase in plan]
    assert all(1 <= b / a < 4 for a, b in itertools.pairwise(sizes))


def test_too_few_samples_are_refused():
    with pytest.raises(ValueError, match="`num_samples` to be at least 408, got 407"):
        doubling_plan(CONSTANTS, 407)
