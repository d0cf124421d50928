"""How long one recovery of a large model pauses a healthy replica."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING

from lightning.pytorch import seed_everything

from lightning_sgd.strategies.elastic_local_sgd import prefetch
from lightning_sgd.study.models import MLP

from .lab import Lab, Row, open_lab, save, select, wait_until
from .probes import Probe
from .speed import NUM_REPLICAS, memory, pin
from .training import Workload, digest, elastic, random_batches, trainer_for

if TYPE_CHECKING:
    from pathlib import Path

HIDDEN_SIZES = (4096,) * 7
PERIOD, KILLED_AFTER = 2, 5
CASES = {
    "background, rounds of 12 s": (6.0, 20, True),
    "background, rounds without sleep": (0.0, 44, True),
    "blocking (control)": (0.0, 24, False),
}
"""Seconds per step, number of steps, and whether the state is sent in the background."""


def _replica(
    lab: Lab, replica: int, step_seconds: float, num_steps: int, is_background: bool
) -> None:
    pin(replica)
    if not is_background:
        prefetch.LARGE_BYTES = 2**62
    seed_everything(0)
    before, model = memory("VmRSS"), Workload(MLP(HIDDEN_SIZES), lr=1e-5)
    settings = {"period": PERIOD, "outer_optimizer": "nesterov", "min_replicas": 1}
    strategy = elastic(lab.lighthouse, replica, NUM_REPLICAS, **settings)
    trainer = trainer_for(strategy, num_steps, [Probe(lab.journal, step_seconds)])
    trainer.fit(model, random_batches((8, 784), num_steps, replica))
    lab.journal.write("end", memory=memory("VmHWM") - before, weights=digest(model))


def _run(folder: Path, name: str) -> Row:
    with open_lab(folder, NUM_REPLICAS) as lab:
        journal = lab.journal
        lab.start_lighthouse(1)
        source, joiner = (lab.fork(index, _replica, *CASES[name]) for index in range(NUM_REPLICAS))
        wait_until(
            lambda: len(journal.read("commit")) >= KILLED_AFTER * NUM_REPLICAS, "rounds", 300
        )
        joiner.kill()
        wait_until(lambda: select(journal.read("commit"), size=1), "a round alone")
        joiner = lab.fork(1, _replica, *CASES[name])
        wait_until(lambda: not (source.is_alive() or joiner.is_alive()), "the end", 300)
        entries = journal.read()
    ends = [select(entries, kind="end", replica=index)[0] for index in range(NUM_REPLICAS)]
    assert ends[0]["weights"] == ends[1]["weights"], "The replicas differ."
    own = select(entries, replica=0)
    (admission,), passes = select(own, kind="transfer"), select(own, kind="pass")
    began = (passes or [admission])[0]["start"]
    rounds = select(own, kind="met", action="round")
    pauses = [
        x["time"] - x["start"]
        for x in rounds
        if began < x["time"] and x["start"] < admission["time"]
    ]
    snapshots = [x["time"] - x["start"] for x in select(own, kind="snapshot")]
    assert any(x["time"] > admission["time"] for x in rounds), "It joined at the end only."
    # The first round allocates the buffers.
    ordinary = median(x["time"] - x["start"] for x in rounds[1 : KILLED_AFTER - 1])
    return {
        "recovery": name,
        "ordinary round, s": round(ordinary, 1),
        "rounds of the recovery, s": ", ".join(f"{each:.1f}" for each in pauses),
        "longest ÷ ordinary": round(max(pauses) / ordinary, 1),
        "snapshot, s": round(max(snapshots, default=0.0), 1),
        "MB in the background": round(sum(x["num_bytes"] for x in passes) / 1e6),
        "MB while waiting": round(admission["num_bytes"] / 1e6),
        "peak GB, source": round(ends[0]["memory"] / 1e9, 1),
        "peak GB, joiner": round(ends[1]["memory"] / 1e9, 1),
    }


def main(folder: Path, output: Path) -> None:
    """Kill one of two replicas after a few rounds, and restart it."""
    rows = [_run(folder / str(index), name) for index, name in enumerate(CASES)]
    save(output, "recovery", rows, rows)
