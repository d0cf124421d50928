"""Replicas of several ranks, whole or sharded, against single ranks with larger batches."""

from functools import partial

import pytest
import torch
from support.replica_training import EXACT, Sharded, Whole, train

from lightning_sgd import (
    ByzantineStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
)

pytestmark = pytest.mark.ranks

AVERAGING = {
    "local": partial(LocalSGDStrategy, period=2, warmup_steps=1, optimizer_state="average"),
    "tail": partial(LocalSGDStrategy, period=None, average="tail"),
    "outer": partial(LocalSGDStrategy, period=3, outer_optimizer="adam", fragments=3),
    "anchor": partial(OverlapLocalSGDStrategy, fragments=2, eval_model="anchor"),
    "delayed": partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov", overlap=False),
    "gossip": partial(GossipPGAStrategy, "ring", period=3, order="overlap", adaptive=True),
}
CLIPPED = {"gradient_clip_val": 0.3, "accumulate_grad_batches": 2}


def assert_same_run(actual, expected):
    size = len(actual) // len(expected)
    for rank, ours in enumerate(actual):
        theirs = expected[rank // size]
        torch.testing.assert_close(ours["trace"], theirs["trace"], **EXACT)
        torch.testing.assert_close(ours["final"], theirs["final"], **EXACT)
        assert ours["losses"] == pytest.approx(theirs["losses"], rel=1e-6)
        assert torch.equal(ours["trace"], actual[rank - rank % size]["trace"])
        distances = {k: x for k, x in theirs["metrics"].items() if not k.startswith("comm/")}
        assert {k: ours["metrics"][k] for k in distances} == pytest.approx(distances, rel=1e-5)


@pytest.mark.parametrize("name", AVERAGING)
def test_two_replicas_of_two_ranks_equal_two_ranks_with_doubled_batches(name, tmp_path):
    expected = train(tmp_path / "single", 2, AVERAGING[name], **CLIPPED)
    assert not torch.equal(expected[0]["trace"], expected[1]["trace"])
    for module in (Whole, Sharded):
        strategy = partial(AVERAGING[name], ranks_per_replica=2)
        assert_same_run(train(tmp_path / module.__name__, 4, strategy, module, **CLIPPED), expected)


@pytest.mark.parametrize("name", ["int4", "int8"])
def test_c(name, tmp_path):
    s = partial(LocalSGDStrategy, period=2) if name == "int4" else OverlapLocalSGDStrategy
    s = partial(s, compression=name)
    expected = train(tmp_path / "single", 2, s)
    assert_same_run(train(tmp_path / "two", 4, partial(s, ranks_per_replica=2)), expected)


def test_b(tmp_path):
    s = partial(ByzantineStrategy, "cclip", worker_momentum=0.9, audit_every=2)
    expected = train(tmp_path / "single", 2, s)
    assert_same_run(train(tmp_path / "two", 4, partial(s, ranks_per_replica=2)), expected)
