"""Who is rejected: by hand, for rules with weights, for rules without, and for those that pick one worker."""

from __future__ import annotations

import math
import random
from functools import cache

import pytest
import torch
from scipy.stats import binom

from lightning_sgd.functional.robust.rejections import (
    RejectionTally,
    concentrated,
    rejected,
    stand_out,
)

NAN = math.nan


@pytest.mark.parametrize(
    ("dropped", "weights", "distances", "expected"),
    [
        ([], [0.3, 0.3, 0.3, 0.1], None, []),
        ([], [0.33, 0.33, 0.33, 0.01], None, [3]),
        ([1], [0.5, 0.0, 0.25, 0.25], None, [1]),
        ([], None, [1.0, 1.2, 0.9, 3.5], [3]),
        ([2], None, [1.0, 1.2, NAN, 1.0], [2]),
        ([], [0.0, 1.0, 0.0, 0.0], [1.0, 0.0, 1.1, 9.0], [3]),  # Krum gives all weight to one
        ([0, 1], [0.0, 0.0, 0.5, 0.5], [NAN, NAN, 1.0, 1.0], [0, 1]),
    ],
)
def test_who_is_rejected(dropped, weights, distances, expected):
    weights = None if weights is None else torch.tensor(weights)
    distances = None if distances is None else torch.tensor(distances)
    flags = rejected(4, dropped, weights, distances)
    assert [worker for worker in range(4) if flags[worker]] == expected


def test_without_weights_and_distances_nothing_is_known():
    assert rejected(3, [], None, None) is None
    assert rejected(3, [], torch.tensor([1.0, 0.0, 0.0]), None) is None
    assert rejected(3, [2], None, None) == [False, False, True]


def test_shares_are_counted_and_forgotten_slowly():
    tally = RejectionTally(horizon=4)
    for step in range(8):
        tally.add([0.0, float(step < 4)])
    assert tally.shares() == [0.0, 0.5]
    assert tally.recent[1] == pytest.approx(
        0.75**4
    )  # the mean of the first four, then ever less of it


def test_suspects_are_named_after_a_while_and_only_if_they_stand_out():
    tally = RejectionTally(horizon=3)
    for _ in range(2):
        tally.add([0.0, 0.0, 1.0])
    assert tally.suspects(0.5) == []
    tally.add([0.0, 0.0, 1.0])
    assert tally.suspects(0.5) == [2]
    everybody = RejectionTally(horizon=1)
    everybody.add([1.0, 1.0, 1.0])
    assert everybody.suspects(0.5) == []


def test_who_stands_out_is_decided_by_the_binomial_law():
    # Of four workers, with a usual rate of a tenth.
    for num_steps in (1, 2, 3, 10, 50):
        for count in range(num_steps + 1):
            chance = 4 * binom.sf(count - 1, num_steps, 0.1)
            assert bool(stand_out([0, 0, count, 0], num_steps)) == (chance < 0.01), (
                num_steps,
                count,
            )


def test_one_step_accuses_nobody_and_what_happens_to_all_is_not_unusual():
    assert stand_out([1, 0, 0, 0], 1) == []
    assert stand_out([30, 30, 30, 31], 40) == []
    assert stand_out([30, 30, 30, 40], 40) == [3]


def test_another_number_of_workers_begins_anew():
    tally = RejectionTally(horizon=3)
    tally.add([1.0, 0.0])
    tally.add([0.0, 0.0, 1.0])
    assert (tally.num_steps, tally.shares()) == (1, [0.0, 0.0, 1.0])


def test_a_small_difference_in_a_long_training_names_nobody():
    """Chance excludes it, but an honest worker whose data are a little harder is rejected a little more often."""
    tally = RejectionTally(50)
    tally.num_steps = 1000
    tally.counts = [130, 180, 140, 150]
    assert tally.outliers() == []
    tally.counts = [80, 190, 40, 50]  # of mildly skewed shards
    assert tally.outliers() == []
    tally.counts = [10, 190, 5, 10]
    assert tally.outliers() == [1]
    tally.counts = [130, 180, 140, 450]
    assert tally.outliers() == [3]


@pytest.mark.parametrize(("num_workers", "needed"), [(2, 7), (3, 5), (4, 4), (8, 3), (64, 3)])
def test_events_that_fall_on_random_workers_rarely_name_one(num_workers, needed):
    # All k events fall on one worker with probability n^(1 - k), which must be below 2%.
    others = [0] * (num_workers - 1)
    assert (concentrated([needed - 1, *others]), concentrated([needed, *others])) == ([], [0])
    rng, judge, num_named = random.Random(0), cache(concentrated), 0
    for _ in range(500):
        counts, is_named = [0] * num_workers, False
        for _ in range(20):
            counts[rng.randrange(num_workers)] += 1
            is_named |= bool(judge(tuple(sorted(counts))))
        num_named += is_named
    assert num_named <= 20  # 2.5% and two standard deviations


def test_many_events_name_only_large_differences():
    assert concentrated([1000, 1000, 2500, 1000]) == []
    assert concentrated([10, 10, 100, 10]) == [2]
    assert concentrated([50, 0, 50, 0]) == [0, 2]
    assert concentrated([50, 50, 50, 0]) == []
