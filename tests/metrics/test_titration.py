"""TitrationScore against counts by hand, and the function that does the same for a whole curve."""

from __future__ import annotations

import pytest
import torch
from support.processes import run_ranks

from lightning_sgd import TitrationScore, titration_curve

LOGITS = torch.tensor([[9.0, 0.0], [0.0, 9.0], [0.0, 0.1], [9.0, 0.0], [0.0, 9.0]])
REFERENCE = torch.tensor([0, 0, 0, 0, 1])


@pytest.mark.parametrize(
    ("score", "expected"), [("joint", 1 / 5), ("conditional", 1 / 2), ("confident", 4 / 5)]
)
@pytest.mark.oracle
def test_scores_by_hand(score, expected):
    metric = TitrationScore(score)
    for part in (slice(0, 2), slice(2, 5)):
        metric.update(LOGITS[part], REFERENCE[part])
    assert metric.compute().item() == pytest.approx(expected)


def test_the_curve_has_the_same_scores():
    noisy = []
    probes = torch.randn(50, 3, generator=torch.Generator().manual_seed(0))
    curve = titration_curve(lambda x: noisy.append(3 * x) or noisy[-1], probes, [2.0], repeats=1)
    clean, logits = noisy
    for score in ("joint", "conditional", "confident"):
        metric = TitrationScore(score)
        metric.update(logits, clean.argmax(dim=1))
        assert metric.compute().item() == pytest.approx(getattr(curve, score)[0])


def test_nothing_changed_is_zero_and_nothing_seen_is_none():
    metric = TitrationScore("conditional")
    with pytest.warns(UserWarning, match="before the ``update``"):
        assert metric.compute().isnan()
    metric.update(LOGITS[:1], REFERENCE[:1])
    assert metric.compute() == 0


@pytest.mark.ranks
def test_ranks_add_up(tmp_path):
    def work(rank):
        metric = TitrationScore()
        part = slice(0, 2) if rank == 0 else slice(2, 5)
        metric.update(LOGITS[part], REFERENCE[part])
        return metric.compute()

    assert [float(each) for each in run_ranks(work, 2, tmp_path)] == pytest.approx([0.2, 0.2])
