"""The benchmarks of elastic Local SGD: their plan, and how they read a journal."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
from dataclasses import replace

import pytest


@pytest.fixture
def load(monkeypatch, root, torchft):
    monkeypatch.setenv("RUST_LOG", "warn")
    monkeypatch.syspath_prepend(str(root))
    return lambda name: importlib.import_module(f"benchmarks.{name}")


def entry(time, replica, kind, pid=None, **fields):
    return {"time": time, "replica": replica, "pid": pid or replica, "kind": kind, **fields}


@pytest.fixture
def judge(load, monkeypatch):
    """Judge a kill of replica 2 in the second of three rounds, after `change` has edited the journal."""
    faults = load("elastic.faults")
    monkeypatch.setattr(faults, "NUM_STEPS", 12)
    trial = replace(faults.Trial.from_seed(0), phase="exchange", setting="average")
    entries = [
        entry(8.5, 2, "fault", phase="exchange", num_bytes=9),
        entry(10, None, "repair"),
        entry(18.5, 2, "commit", pid=7, step=12, size=3, action="round"),
        entry(19, 2, "end", pid=7, step=12, weights="a"),
    ]
    for replica in (0, 1):
        entries += [entry(k + 6 * (k > 8), replica, "step", step=k) for k in range(1, 13)]
        entries += [
            entry(time, replica, "commit", step=step, size=size, action="round")
            for time, step, size in ((4.5, 4, 3), (14.5, 8, 2), (18.5, 12, 3))
        ]
        entries += [entry(8.6, replica, "broken", phase="exchange")]
        entries += [entry(19, replica, "end", step=12, weights="a")]

    def judge(change=lambda entries: None):
        change(entries)
        return faults.judge(trial, sorted(entries, key=lambda each: each["time"]))

    return judge


def test_the_trials_cover_every_fault_phase_setting_and_victim(load):
    faults = load("elastic.faults")
    trials = [faults.Trial.from_seed(seed) for seed in range(faults.NUM_TRIALS)]
    assert len({(x.kind, x.phase) for x in trials}) == len(faults.KINDS) * len(faults.PHASES)
    assert len({(x.kind, x.setting) for x in trials}) == len(faults.KINDS) * len(faults.SETTINGS)
    assert len({(x.kind, x.victim) for x in trials}) == len(faults.KINDS) * faults.NUM_REPLICAS
    assert sum(x.nbytes for x in faults.MLP().parameters()) == faults.MODEL_BYTES


def test_a_survived_fault_is_measured(judge):
    expected = {"hit": True, "survived": True, "pause": 6.8, "lost_rounds": 0, "rejoin": 8.5}
    assert judge().items() >= expected.items()


@pytest.mark.parametrize("fields", [{"weights": "b"}, {"step": 8}, {"pid": 9}])
def test_other_weights_an_early_end_or_a_restart_is_no_survival(judge, fields):
    assert not judge(lambda entries: entries[-1].update(fields))["survived"]


@pytest.mark.parametrize("kind", ["fault", "broken"])
def test_the_victim_and_a_peer_must_confirm_the_phase(judge, kind):
    def change(entries):
        for each in entries:
            each.update({"phase": "vote"} if each["kind"] == kind else {})

    assert not judge(change)["hit"]


def test_a_round_is_lost_if_a_recovery_replaces_its_steps(judge):
    assert judge(lambda entries: entries.append(entry(14, 0, "recovered")))["lost_rounds"] == 1


def test_steps_are_useful_once_they_are_committed(load):
    kinds = {
        1: "step step commit step commit",
        2: "step step commit step",  # killed
        3: "step recovered commit step commit",
    }
    entries = [entry(0, pid, kind) for pid, line in kinds.items() for kind in line.split()]
    assert load("elastic.accuracy").useful_steps(entries) == 3 + 2 + 1


def test_a_round_is_told_from_the_local_steps(load):
    speed = load("elastic.speed")
    meter = speed.Meter(speed.Case("MLP", period=2, turn_steps=4, num_turns=2), barrier=None)
    meter.seconds, meter.sent = [9.0, 9.0, 9.0, 9.0, 1.0, 4.0, 1.0, 6.0], [50, 250]
    assert meter.result() == {"step": [3.0], "local": [1.0], "round": [4.0], "bytes": 100.0}


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.measurement
def test_a_kill_during_an_exchange_is_survived(load, root, tmp_path):
    if reason := load("netlab.network").why_not():
        pytest.skip(reason)
    options = ["faults", "--seeds=0", f"--output={tmp_path}", f"--logs={tmp_path}"]
    subprocess.run([sys.executable, "-m", "benchmarks.elastic", *options], cwd=root, check=True)
    (row,) = json.loads((tmp_path / "elastic_faults.json").read_text())
    assert (row["kind"], row["phase"], row["survived"]) == ("SIGKILL", "exchange", True)
