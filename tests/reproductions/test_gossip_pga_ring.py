"""The published table of Gossip-PGA on a ring of real ranks: what it must show, and that the code still makes it."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import fmean

import pytest
from support.reproductions import load

ROOT = Path(__file__).parents[2]


load("overlap_local_sgd_digits")
load("overlap_local_sgd_ranks")
ring = load("gossip_pga_ring")
PUBLISHED = json.loads((ROOT / "docs/results/gossip_pga_ring.json").read_text())


def of(num_steps, method, what):
    keys = {"num_steps": num_steps, "method": method}
    return [run[what] for run in PUBLISHED if keys.items() <= run.items()]


LENGTHS = pytest.mark.parametrize("steps", [66, 440])


@LENGTHS
def test_gossip_bounds_the_drift_and_global_averages_end_it(steps):
    methods = ("Local SGD, H = 6", "Gossip-PGA, H = 6", "DDP")
    local, ours, ddp = (fmean(of(steps, method, "before")) for method in methods)
    assert local > 5 * ours > ddp == 0.0
    assert max(of(steps, "Gossip-PGA, H = 6", "after")) == 0.0
    assert min(of(steps, "gossip", "after")) > 0.0
    # On so dense a graph five rounds after an average are as far as gossip ever goes, and the card says so.
    assert fmean(of(steps, "gossip", "before")) == pytest.approx(ours, rel=0.05)


@LENGTHS
def test_gossip_pga_is_within_a_point_of_ddp_on_shards_that_are_sorted(steps):
    ddp, ours, local = (
        fmean(of(steps, m, "accuracy")) for m in ("DDP", "Gossip-PGA, H = 6", "Local SGD, H = 6")
    )
    assert abs(ddp - ours) < 0.01
    assert local < ours


@pytest.mark.ranks
def test_a_training_drifts_and_comes_together():
    run = ring.run(1, "Gossip-PGA, H = 6", seed=0)
    assert run.after == 0.0 < run.before
