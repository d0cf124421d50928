"""The gap among sample scores, on the exact quantiles of known distributions."""

import numpy as np
import pytest
import torch
from scipy import stats

from lightning_sgd.functional.sampling.score_gap import (
    MIN_GAP,
    group_stands_out,
    hard_classes,
    score_gap,
)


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


@pytest.mark.parametrize("seed", range(10))
def test_a_class_is_hard_if_its_median_is_in_the_top_tenth_of_the_others(seed):
    random = np.random.default_rng(seed)
    labels = np.repeat([-1, 0, 1, 2, 3, 7, 9], [20, 901, 301, 41, 21, 5, 2])
    scores = random.normal(size=len(labels)) + np.r_[0, 0, random.uniform(0, 3, 8), 9][labels]
    medians = {k: np.median(scores[labels == k]) for k in (0, 1, 2, 3, 7)}
    others = {k: scores[(labels != k) & (labels >= 0)] for k in medians}
    expected = [k for k in medians if (others[k] > medians[k]).mean() < 0.1]
    found = hard_classes(torch.tensor(scores), torch.tensor(labels))
    assert found == sorted(expected, key=medians.get, reverse=True)


def test_ties_and_missing_values_make_no_class_hard():
    labels = torch.tensor([1] * 5 + [0] * 95)
    assert hard_classes(torch.zeros(100), labels) == []
    assert hard_classes(torch.full((100,), torch.nan), labels) == []
    assert hard_classes(torch.arange(100.0), torch.full((100,), -1)) == []
    assert hard_classes(torch.arange(100.0), labels) == [], "beside a small, easy class"


@pytest.mark.parametrize(
    ("label", "level", "expected"),
    [(1, 10.0, False), (1, 30.0, True), (0, 10.0, True), (0, 1.5, False)],
    ids=["rare class", "wrong in it", "wrong elsewhere", "far below it"],
)
def test_a_group_is_judged_within_its_class(label, level, expected):
    parts = [stats.expon(0, 0.1), 2000], [stats.norm(10), 100], [stats.norm(level, level / 10), 40]
    scores = torch.cat([quantiles(*each) for each in parts])
    labels = torch.tensor([0] * 2000 + [1] * 100 + [label] * 40)
    assert score_gap(scores) > MIN_GAP
    assert group_stands_out(scores, labels, hard_classes(scores, labels)) == expected
