"""The synthetic queries, their metric, and the tuning of the rankers."""

from __future__ import annotations

import json
import math

import numpy as np
import pytest
from support.reproductions import load

ranking = load("grownet_ranking")


def test_ndcg_by_hand():
    relevance = np.zeros((2, ranking.NUM_DOCUMENTS), dtype=int)  # the second query has no answer
    relevance[0, [1, 10]] = 1, 2  # the better document is ranked 11th, and so does not count
    scores = -np.arange(relevance.size)
    queries = ranking.Queries(None, relevance.ravel(), None)
    expected = (1 / math.log2(3)) / (3 + 1 / math.log2(3))
    assert ranking.ndcg(queries, scores) == pytest.approx(expected)


@pytest.mark.parametrize("utility", ranking.UTILITIES)
def test_the_splits_share_no_query_and_have_the_stated_grades(utility):
    splits = ranking.make_queries(utility, 0, (30, 10, 10))
    assert [sorted(set(x.group)) for x in splits] == [
        list(range(*ends)) for ends in ((0, 30), (30, 40), (40, 50))
    ]
    assert np.bincount(np.concatenate([x.y for x in splits])).tolist() == [500, 300, 130, 50, 20]


@pytest.mark.parametrize("utility", ranking.UTILITIES)
def test_both_rankers_had_four_trials_and_validation_chose(root, utility):
    rows = json.loads((root / "docs/results/grownet_ranking.json").read_text("utf-8"))
    for method, grid in ranking.GRIDS.items():
        own = [row for row in rows if (row["utility"], row["method"]) == (utility, method)]
        trials, finals = own[:4], own[4:]
        assert [row["settings"] for row in trials] == grid
        best = max(trials, key=lambda row: row["validation"])["settings"]
        assert [(row["seed"], row["settings"]) for row in finals] == [(i, best) for i in (1, 2, 3)]
