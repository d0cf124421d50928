"""The gap among sample scores, on the exact quantiles of known distributions."""

import numpy as np
import pytest
import torch
from scipy import stats

from lightning_sgd.functional.sampling._score_gap import MIN_GAP, score_gap


def quantiles(distribution, num):
    return torch.tensor(distribution.isf(np.arange(1, num + 1) / (num + 1)))


@pytest.mark.parametrize("shape", [-0.5, 0.0, 0.5, 1.0])
def test_a_generalized_pareto_tail_has_a_ratio_of_one(shape):
    assert score_gap(quantiles(stats.genpareto(shape), 10**5)) == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("fraction", [0.002, 0.02, 0.3])
def test_a_second_group_stands_out_in_any_unit(fraction):
    group = quantiles(stats.norm(15), int(fraction * 10**4))
    scores = torch.cat([quantiles(stats.expon(), 10**4), group])
    assert score_gap(scores) > MIN_GAP
    changed = torch.cat([1e-3 * scores - 7, torch.full((500,), torch.nan)])
    assert score_gap(changed) == pytest.approx(score_gap(scores))


@pytest.mark.parametrize("distribution", [stats.chi2(1), stats.lognorm(1), stats.norm()])
def test_sampling_noise_rarely_looks_like_a_group(distribution):
    draws = torch.tensor(distribution.rvs((200, 1000), random_state=0))
    assert sum(score_gap(each) > MIN_GAP for each in draws) <= 6


@pytest.mark.parametrize("scores", [[], [1.0], [2.0] * 100, [0.0] * 900 + list(range(100))])
def test_ties_and_few_scores_show_no_group(scores):
    assert score_gap(torch.tensor(scores)) < MIN_GAP
