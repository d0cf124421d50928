"""The time of a step: by hand, and as the network lab has measured it."""

from __future__ import annotations

import json

import pytest

from lightning_sgd.functional.distributed.step_time import (
    BUCKET,
    Costs,
    Link,
    Replicas,
    choose_strategy,
    waiting_times,
)

LABELS = {
    "DDP": ("ddp", 1),
    "Local SGD, H = 1": ("local_sgd", 1),
    "Local SGD, H = 4": ("local_sgd", 4),
    "Local SGD, H = 16": ("local_sgd", 16),
    "Gossip-PGA, H = 8": ("gossip_pga", 8),
    "Overlap Local-SGD, H = 2": ("overlap_local_sgd", 2),
    "Overlap Local-SGD, H = 8": ("overlap_local_sgd", 8),
}
"""Lines of the lab, as strategy and period."""
SPEEDS = {"100mbit": 1e8, "200mbit": 2e8, "1gbit": 1e9}


def test_an_exchange_is_messages_and_bytes():
    # A megabyte per second and a millisecond per message. Around a ring of 4 go 6 messages of a quarter of 2 MB, along
    # trees of 4 ranks 4 messages, and to one peer one message of all of it.
    link = Link(latency=0.001, rate=8e6)
    ring, trees = (link.costs(4, 2_000_000, by_trees=by_trees) for by_trees in (False, True))
    assert (ring.all_reduce, ring.swap) == pytest.approx((3.006, 2.001))
    assert trees.all_reduce == pytest.approx(3.004)


def test_what_ranks_wait_by_hand():
    times = waiting_times(Costs(all_reduce=12.0, swap=7.0), compute=3.0, num_bytes=3 * BUCKET)
    # The last of three buckets takes 4 s; of the other 8 s the backward pass hides 2.
    assert times["ddp"].seconds() == pytest.approx(4 + 6)
    assert times["local_sgd"].seconds(4) == 3
    # Three steps with one peer, one with all.
    assert times["gossip_pga"].seconds(4) == (3 * 7 + 12) / 4
    assert times["overlap_local_sgd"].seconds(2) == 3  # 12 s for an exchange, 6 s of computation
    assert times["overlap_local_sgd"].seconds(5) == 0
    # Of 4 accumulated batches only the last one's backward pass hides anything.
    accumulated = waiting_times(Costs(12.0, 7.0), compute=12.0, num_bytes=3 * BUCKET, num_batches=4)
    assert accumulated["ddp"].seconds() == pytest.approx(4 + 6)


def test_the_times_are_within_a_fifth_of_what_the_lab_has_measured(root):
    lab = json.loads((root / "docs/results/netlab.json").read_text())
    rows = [row for row in lab["rows"] if row["rate"] in SPEEDS and not row["straggles"]]
    alone = {row["rate"]: row["ms"] / 1e3 for row in rows if row["label"] == "no exchange"}
    num_bytes, compared = 4 * lab["num_parameters"], 0
    for row in rows:
        if row["label"] in LABELS:
            name, period = LABELS[row["label"]]
            # Nothing is fitted: the speed of the link as it was set, and the latency that a plan assumes.
            link, compute = Link(5e-5, SPEEDS[row["rate"]]), alone[row["rate"]]
            waiting = waiting_times(link.costs(lab["num_hosts"], num_bytes), compute, num_bytes)
            told = 1e3 * (compute + waiting[name].seconds(period))
            assert told == pytest.approx(row["ms"], rel=0.2), (row["rate"], row["label"])
            compared += 1
    assert compared == len(LABELS) * len(SPEEDS)


def test_ddp_stays_unless_a_tenth_is_saved():
    others = {"local_sgd": 99.0, "overlap_local_sgd": 90.0}
    assert choose_strategy({"ddp": 110.0, **others}) == "ddp"
    assert choose_strategy({"ddp": 111.0, **others}) == "local_sgd"
    assert (
        choose_strategy({"ddp": 111.0, **others, "overlap_local_sgd": 89.0}) == "overlap_local_sgd"
    )


def test_replicas_by_hand():
    # 3 nodes of 4 ranks, 1 MB/s between and 100 MB/s inside, 1 ms per message; the model has 1.024 MB.
    links, size = (Link(0.001, 8e6), Link(0.001, 8e8)), 256_000
    plain, sharded = Replicas(3, 4, *links), Replicas(3, 4, *links, is_sharded=True)
    sent = [plain.round_bytes(size, each) for each in (None, "bf16", "int8", "int4")]
    assert sent == pytest.approx([4 / 3 * x for x in (1_024_000, 512_000, 260_000, 132_000)])
    gather = 0.003 + 0.75 * 0.01024
    assert sharded.costs(size, "int4").all_reduce == pytest.approx(0.002 + 0.176)
    assert sharded.costs(size, "int4", by_trees=True).all_reduce == pytest.approx(0.004 + 0.176)
    assert plain.costs(size, "int4").all_reduce == pytest.approx(0.002 + 0.176 + gather)
    assert plain.seconds_inside(size, num_frozen=size, num_batches=5) == pytest.approx(2 * gather)
    with_frozen = 0.003 + 0.75 * 0.02048
    assert sharded.seconds_inside(size, size, 5) == pytest.approx(5 * (2 * with_frozen + gather))
