"""The acceptance drill of elastic Local SGD: its schedule, its accounting, and its short form."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest

pytestmark = pytest.mark.usefixtures("torchft")


@pytest.fixture
def load(monkeypatch, root):
    monkeypatch.setenv("RUST_LOG", "warn")
    monkeypatch.syspath_prepend(str(root))
    return lambda name: importlib.import_module(f"benchmarks.elastic.{name}")


@pytest.mark.parametrize("seed", range(3))
def test_the_schedule_has_every_fault_and_leaves_a_majority(load, seed):
    plan = load("drill_schedule")
    settings = replace(plan.LONG, seed=seed)
    faults = plan.schedule(settings)
    kinds = {"kill": 7, "NaN": 7, "hang": 6, "cut off": 3, "isolated": 3, "late join": 4}
    assert Counter(fault.kind for fault in faults) == kinds
    assert {fault.kind for fault in plan.schedule(replace(plan.SHORT, seed=seed))} == set(kinds)
    assert faults == plan.schedule(settings)
    absent = [{x.victim for x in faults if k in x.absence} for k in range(settings.num_rounds)]
    assert max(map(len, absent)) <= 5
    assert not absent[-1]


def test_only_a_victims_rounds_during_its_outage_are_excused(load):
    def entry(time, replica, kind, **fields):
        return {"time": time, "replica": replica, "kind": kind, **fields}

    def steps(replica, pid, numbers, first_slot=0):
        return [
            entry(step, replica, "step", pid=pid, step=step, slot=slot)
            for slot, step in enumerate(numbers, first_slot)
        ]

    # Rounds have two steps, and step k begins at time k.
    entries = [
        *steps(0, 10, range(8)),  # dropped in its second round, without a fault
        *steps(1, 11, range(4)),  # killed in the exchange of its second round
        entry(3.8, 1, "fault", index=0),
        entry(3.9, 1, "exit", process=11),
        entry(4.5, 1, "repair", index=0),
        *steps(1, 21, range(5, 8), first_slot=4),  # its first step is discarded
        entry(-1, 2, "fault", index=1),
        entry(2.5, 2, "repair", index=1),
        *steps(2, 12, range(3, 8)),  # late; its first three steps are discarded
    ]
    committed = [[0, 1, 4, 5, 6, 7], [0, 1, 5, 6], [3, 4]]
    end = {"step": 8, "is_finite": True, "committed": committed, "loss_ratio": 0.1, "metrics": {}}
    entries += [entry(9, k, "end", weights=weights, **end) for k, weights in enumerate("aab")]
    entries.sort(key=lambda each: each["time"])
    assert load("drill_score").score(entries, num_replicas=3, max_steps=8, period=2) == {
        "num_finished": 3,
        "is_equal": False,
        "is_finite": True,
        "of_healthy": 12 / 18,
        "of_computed": 12 / 20,
        "of_planned": 12 / 24,
        "num_dropped": 1,
        "seconds": 9,
        "loss_ratio": 0.1,
        "logged_fraction": None,
        "back_after": {0: 1.5, 1: 3.5},
    }


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.usefixtures("warm_subprocesses")
def test_twelve_replicas_commit_their_steps_through_ten_faults(root, tmp_path):
    options = ["drill", "--short", f"--output={tmp_path}", f"--logs={tmp_path}"]
    subprocess.run([sys.executable, "-m", "benchmarks.elastic", *options], cwd=root, check=True)
    (row,) = json.loads((tmp_path / "elastic_drill.json").read_text(encoding="utf-8"))
    assert (row["num_caused"], row["num_finished"]) == (10, 12)
    assert row["is_equal"]
    assert row["is_finite"]
    assert row["of_healthy"] >= 0.9
    assert row["loss_ratio"] < 0.5
