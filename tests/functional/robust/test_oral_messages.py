"""Agreement among ranks of which some lie, tried with liars that say anything to anybody."""

from __future__ import annotations

import random

import pytest

from lightning_sgd.functional.robust.oral_messages import ABSENT, agreed_value, count_paths, paths
from lightning_sgd.strategies._comm.agreed_rows import check_agreement

VALUES = [b"a", b"b", b"c", ABSENT]


def talk(num_ranks, num_rounds, liars, draw):
    """What every rank has heard in the end; liars draw each word anew for each listener."""
    values = [VALUES[rank % 3] for rank in range(num_ranks)]
    ranks = range(num_ranks)

    def said(speaker, truth):
        return draw.choice(VALUES) if speaker in liars else truth

    heard = [{(i,): values[i] if i == me else said(i, values[i]) for i in ranks} for me in ranks]
    for length in range(1, num_rounds + 1):
        for path in paths(num_ranks, length):
            for speaker in set(ranks) - {*path}:
                truth = heard[speaker][path]
                for me in ranks:
                    word = truth if me == speaker else said(speaker, truth)
                    heard[me][(*path, speaker)] = word
    return values, heard


@pytest.mark.parametrize(
    ("num_ranks", "num_liars", "trials"), [(4, 1, 300), (5, 1, 100), (7, 2, 20)]
)
def test_honest_ranks_agree_and_hear_each_other(num_ranks, num_liars, trials):
    draw = random.Random(0)
    for _ in range(trials):
        liars = set(draw.sample(range(num_ranks), num_liars))
        values, heard = talk(num_ranks, num_liars, liars, draw)
        honest = [rank for rank in range(num_ranks) if rank not in liars]
        agreed = [
            [agreed_value(heard[me], (i,), num_ranks, num_liars) for i in range(num_ranks)]
            for me in honest
        ]
        assert all(each == agreed[0] for each in agreed)
        assert all(agreed[0][rank] == values[rank] for rank in honest)


def test_three_ranks_are_too_few():
    """The theorem that a third may not lie: the check above would notice if nothing were agreed on."""
    draw, failures = random.Random(0), 0
    for _ in range(200):
        values, heard = talk(3, 1, {2}, draw)
        agreed = [[agreed_value(heard[me], (i,), 3, 1) for i in range(3)] for me in (0, 1)]
        failures += agreed[0] != agreed[1] or agreed[0][:2] != values[:2]
    assert failures > 50


def test_the_count_is_that_of_the_values_heard():
    _, heard = talk(7, 2, (), random.Random(0))
    assert count_paths(7, 2) == len(heard[0])


@pytest.mark.parametrize(("f", "most_ranks"), [(1, 1000), (2, 100), (3, 32), (4, 17)])
def test_agreement_above_a_million_digests_is_rejected(f, most_ranks):
    check_agreement(most_ranks, f)
    expected = (
        f"at most {f - 1} with exchange='gathered' on {most_ranks + 1} ranks, got {f}.*sharded"
    )
    with pytest.raises(ValueError, match=f"`num_byzantine` to be {expected}"):
        check_agreement(most_ranks + 1, f)
