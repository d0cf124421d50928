"""Test accuracy and useful steps per second on Fashion-MNIST while a replica is killed every 30 s."""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from benchmarks.netlab.network import processes

from .lab import Lab, Row, open_lab, save, select, wait_until
from .replica import NUM_REPLICAS

if TYPE_CHECKING:
    import subprocess
    from pathlib import Path

RUNS = ("elastic", "elastic-killed", "torchrun", "torchrun-killed")
NUM_STEPS, KILL_SECONDS, TIME_LIMIT = 2400, 30.0, 900.0


class ElasticJob:
    """Each replica is a program on its own host, and is started again as soon as it has been killed."""

    def __init__(self, lab: Lab, worker: list[str]) -> None:
        self.lab, self.worker = lab, [sys.executable, *worker, "--lighthouse", lab.lighthouse]
        lab.start_lighthouse(2)
        self.replicas = [self._start(index) for index in range(NUM_REPLICAS)]

    def _start(self, index: int) -> subprocess.Popen[bytes]:
        return self.lab.run(index, [*self.worker, "--replica", str(index)], f"replica{index}")

    def kill(self, index: int) -> None:
        """Kill a replica and start a new process for it."""
        self.replicas[index].kill()
        self.replicas[index].wait()
        self.replicas[index] = self._start(index)

    def has_failed(self) -> bool:
        """Whether a replica has exited with an error."""
        return any(process.poll() for process in self.replicas)


class TorchrunJob:
    """One agent supervises all ranks on one host: it sees a death at once, and needs no rendezvous between hosts."""

    def __init__(self, lab: Lab, worker: list[str]) -> None:
        self.lab = lab
        options = "--standalone --max-restarts=100 --monitor-interval=0.1"
        command = [sys.executable, "-m", "torch.distributed.run", *options.split(), *worker]
        # Rank 0 hosts the store, as in the published measurement.
        self.agent = lab.run(
            0, ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", *command], "torchrun"
        )

    def kill(self, index: int) -> None:
        """Kill a rank, and leave the rest to the agent."""
        running = set(processes(self.lab.network.hosts[0])) - {self.agent.pid}
        rank = {each["pid"] for each in select(self.lab.journal.read("step"), replica=index)}
        # Before its first step, a rank cannot be told from the others, and all of them would restart anyway.
        for pid in running & rank or running:
            os.kill(pid, signal.SIGKILL)

    def has_failed(self) -> bool:
        """Whether the agent has given up."""
        return bool(self.agent.poll())


def measure(run: str, seed: int, num_steps: int, folder: Path) -> Row:
    """Train once. Kills follow the clock from the first step, and their victims follow the seed."""
    worker = ["-m", f"{__package__}.replica", f"--folder={folder}", f"--seed={seed}"]
    victims = random.Random(seed)
    with open_lab(folder, NUM_REPLICAS) as lab:
        kind = ElasticJob if run.startswith("elastic") else TorchrunJob
        job, journal = kind(lab, [*worker, f"--num-steps={num_steps}"]), lab.journal
        wait_until(lambda: select(journal.read("step"), step=2), "the first step")
        start = time.monotonic()
        next_kill = start + KILL_SECONDS
        while not journal.read("trained"):
            if job.has_failed() or time.monotonic() > start + TIME_LIMIT:
                raise RuntimeError(f"The run {run} failed: see the logs in {folder}.")
            if run.endswith("killed") and time.monotonic() >= next_kill:
                victim = victims.randrange(NUM_REPLICAS)
                journal.write("kill", victim=victim)
                job.kill(victim)
                next_kill += KILL_SECONDS
            time.sleep(0.25)
        # A replica that is still starting has nobody left to join.
        num_present = len({each["pid"] for each in select(journal.read("step"), step=num_steps)})
        wait_until(lambda: len(journal.read("end")) >= num_present, "the test")
        return {"run": run, "seed": seed, **evaluate(journal.read())}


def evaluate(entries: Sequence[Row]) -> Row:
    """Return the figures of a run from its journal."""
    steps, ends, kills = (select(entries, kind=kind) for kind in ("step", "end", "kill"))
    commits = select(entries, kind="commit")
    num_steps = ends[0]["step"]
    # Only victims that train again before the next kill have a restart time.
    first_steps = {each["pid"]: each for each in reversed(steps)}.values()
    restarts = []
    for step in first_steps:
        earlier = [kill for kill in kills if kill["time"] < step["time"]]
        if earlier and earlier[-1]["victim"] == step["replica"]:
            restarts.append(step["time"] - earlier[-1]["time"])
    return {
        "num_steps": num_steps,
        "victims": [kill["victim"] for kill in kills],
        "seconds": round(
            select(entries, kind="trained")[0]["time"] - select(steps, step=2)[0]["time"], 2
        ),
        "computed_steps": len(steps),
        "useful_steps": useful_steps(entries) if commits else NUM_REPLICAS * num_steps,
        "restart_seconds": [round(seconds, 1) for seconds in restarts],
        "accuracy": ends[0]["accuracy"],
        "weights": [each["weights"] for each in ends],
    }


def useful_steps(entries: Sequence[Row]) -> int:
    """Count the steps that a process computed and then committed, without a recovery in between."""
    pending: dict[int, int] = {}
    total = 0
    for entry in entries:
        if entry["kind"] == "step":
            pending[entry["pid"]] = pending.get(entry["pid"], 0) + 1
        elif entry["kind"] == "recovered":
            pending[entry["pid"]] = 0
        elif entry["kind"] == "commit":
            total += pending.pop(entry["pid"], 0)
    return total


def _shown(row: Row) -> Row:
    restarts = row["restart_seconds"]
    return {
        "run": row["run"],
        "seed": row["seed"],
        "kills": len(row["victims"]),
        "test accuracy, %": f"{row['accuracy']:.2f}",
        "seconds": f"{row['seconds']:.0f}",
        "useful steps": row["useful_steps"],
        "useful steps/s": f"{row['useful_steps'] / row['seconds']:.1f}",
        "s from kill to first step": f"{sum(restarts) / len(restarts):.1f}" if restarts else "–",
    }


def main(folder: Path, output: Path, runs: Sequence[str], seed: int, num_steps: int) -> None:
    """Measure the runs, and keep the saved rows of other runs and seeds."""
    file = output / "elastic_accuracy.json"
    for run in runs:
        row = measure(run, seed, num_steps, folder / run)
        saved = json.loads(file.read_text(encoding="utf-8")) if file.exists() else []
        kept = {(each["seed"], each["run"]): each for each in [*saved, row]}
        rows = select([kept[key] for key in sorted(kept)], num_steps=num_steps)
        save(output, "accuracy", rows, [_shown(each) for each in rows])
