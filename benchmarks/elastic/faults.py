"""Hit one of three replicas with a seeded fault, and check that all end with the same weights."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise, product
from typing import TYPE_CHECKING, Any

import torchft.coordination  # noqa: F401  # once, and not in every forked replica
from lightning.pytorch import seed_everything

from lightning_sgd.study.models import MLP

from .lab import PROCESSES, Lab, Row, open_lab, save, select, wait_until
from .probes import Probe, Trap
from .training import Workload, digest, elastic, random_batches, trainer_for

if TYPE_CHECKING:
    from pathlib import Path

NUM_REPLICAS, NUM_TRIALS = 3, 20
PERIOD, NUM_STEPS, STEP_SECONDS = 4, 160, 0.2
MODEL_BYTES = 814_120
KINDS = ("SIGKILL", "SIGSTOP", "partition")
PHASES = ("compute", "exchange", "vote", "reconfiguration", "recovery, source", "recovery, joiner")
SETTINGS: dict[str, dict[str, Any]] = {
    "average": {},
    "nesterov": {"outer_optimizer": "nesterov"},
    "int8": {"outer_optimizer": "nesterov", "compression": "int8"},
    "fragments": {"outer_optimizer": "nesterov", "fragments": 2},
}


@dataclass(frozen=True)
class Trial:
    """A fault and its circumstances.

    Attributes:
        seed: Decides all the rest.
        kind: One of ``KINDS``.
        phase: One of ``PHASES``.
        setting: A key of ``SETTINGS``.
        victim: The replica that is hit; the source of a recovery is the strategy's choice instead.
        joiner: A replica that is killed and restarted beforehand, to cause a reconfiguration and a recovery.
        step: The trial begins once this step is committed.
        num_bytes: Sent and received by the victim in the phase before the fault.
        outage: Seconds until the victim is restarted, continued or reconnected.
    """

    seed: int
    kind: str
    phase: str
    setting: str
    victim: int
    joiner: int | None
    step: int
    num_bytes: int
    outage: float

    @classmethod
    def from_seed(cls, seed: int) -> Trial:
        """Draw a trial. Any 18 consecutive seeds cover every kind of fault in every phase."""
        pairs, draw = list(product(PHASES[1:] + PHASES[:1], KINDS)), random.Random(seed)
        phase, kind = pairs[seed % len(pairs)]
        setting = list(SETTINGS)[(seed + seed // 36) % len(SETTINGS)]
        victim, other = draw.sample(range(NUM_REPLICAS), 2)
        joiners = {"reconfiguration": other, "recovery, source": other, "recovery, joiner": victim}
        # A ring sends and receives 2 × 4/3 of the payload; a recovery sends weights and two moments at least.
        payload = MODEL_BYTES / {"int8": 4, "fragments": 2}.get(setting, 1)
        total = {"exchange": 8 / 3 * payload, "recovery": 3 * MODEL_BYTES}.get(_stem(phase), 0)
        return cls(
            *(seed, kind, phase, setting, victim, joiners.get(phase)),
            step=PERIOD * draw.randint(2, 5),
            num_bytes=int(draw.uniform(0.1, 0.5) * total),
            outage=round(draw.uniform(0, 10) if kind == "SIGKILL" else draw.uniform(15, 25), 1),
        )


def _stem(phase: str) -> str:
    return phase.partition(",")[0]


def _replica(lab: Lab, replica: int, trial: Trial) -> None:
    seed_everything(trial.seed)
    model = Workload(MLP(), num_steps=NUM_STEPS)
    is_exposed = replica == trial.victim or trial.phase == "recovery, source"
    trap = Trap(lab, trial.kind, trial.phase, trial.num_bytes) if is_exposed else None
    settings = {"period": PERIOD, **SETTINGS[trial.setting]}
    strategy = elastic(lab.lighthouse, replica, NUM_REPLICAS, **settings)
    trainer = trainer_for(strategy, NUM_STEPS, [Probe(lab.journal, STEP_SECONDS, trap)])
    trainer.fit(model, random_batches((8, 784), 25, replica))
    lab.journal.write("end", step=trainer.global_step, weights=digest(model))


def _play(lab: Lab, trial: Trial) -> None:
    """Start the job, cause the fault, undo it, and wait for the end."""
    journal = lab.journal
    lab.start_lighthouse(2)
    replicas = [lab.fork(index, _replica, trial) for index in range(NUM_REPLICAS)]
    wait_until(
        lambda: len(select(journal.read("commit"), step=trial.step)) == NUM_REPLICAS, "the start"
    )
    if trial.joiner is not None:
        replicas[trial.joiner].kill()
        wait_until(lambda: len(select(journal.read("commit"), size=2)) >= 2, "a round of two")
    (lab.folder / "armed").touch()
    if trial.joiner is not None:
        replicas[trial.joiner] = lab.fork(trial.joiner, _replica, trial)
    wait_until(lambda: journal.read("fault"), "the fault")
    (fault,) = journal.read("fault")
    time.sleep(max(0.0, fault["time"] + trial.outage - time.monotonic()))
    if trial.kind == "SIGKILL":
        replicas[fault["replica"]] = lab.fork(fault["replica"], _replica, trial)
    elif trial.kind == "SIGSTOP":
        os.kill(fault["pid"], signal.SIGCONT)
    else:
        lab.set_link(fault["replica"], "up")
    journal.write("repair")
    wait_until(lambda: not any(each.is_alive() for each in replicas), "the end", 150)
    if any(codes := [each.exitcode for each in replicas]):
        raise ChildProcessError(f"The exit codes are {codes}.")


def judge(trial: Trial, entries: Sequence[Row]) -> Row:
    """Return the outcome of a finished trial from its journal."""
    (fault,), (repair,) = select(entries, kind="fault"), select(entries, kind="repair")
    before = [each for each in entries if each["time"] < fault["time"]]
    after = [each for each in entries if each["time"] > fault["time"]]
    ends = select(entries, kind="end")
    others = {each["pid"] for each in ends if each["replica"] != fault["replica"]}
    survivors = others & {each["pid"] for each in select(before, kind="commit")}
    # The victim says where it was hit, and a peer that its connection broke in the same phase.
    broken = [each for each in select(after, kind="broken") if each["pid"] in others]
    interrupted = [each for each in select(after, kind="interrupted") if each["pid"] in others]
    is_confirmed = trial.phase == "compute" or _stem(trial.phase) in [
        _stem(x["phase"]) for x in (*broken[:2], *interrupted[:1])
    ]
    rejoined = select(
        after, kind="commit", action="round", replica=fault["replica"], size=NUM_REPLICAS
    )
    pause, recovering = max(_pause(select(entries, pid=pid), fault["time"]) for pid in survivors)
    results = [(each["step"], each["weights"]) for each in ends]
    return {
        "victim": fault["replica"],
        "num_bytes": fault["num_bytes"],
        "hit": fault["phase"] == trial.phase and is_confirmed,
        "survived": results == [(NUM_STEPS, ends[0]["weights"])] * NUM_REPLICAS
        and others <= {each["pid"] for each in before},
        "pause": round(pause, 2),
        "recovering": round(recovering, 2),
        "lost_rounds": max(
            _lost_rounds(trial, select(entries, pid=pid), fault["time"]) for pid in survivors
        ),
        "failed_attempts": max(len(select(broken, pid=pid)) for pid in survivors),
        "rejoin": round(rejoined[0]["time"] - repair["time"], 2) if rejoined else None,
        "weights": [each["weights"] for each in ends],
    }


def _pause(own: Sequence[Row], since: float) -> tuple[float, float]:
    """Return a replica's longest time between the computations of two steps, and its part in completed recoveries."""
    times = [each["time"] for each in own if each["kind"] in ("step", "end")]
    seconds, start = max((b - a, a) for a, b in pairwise(times) if b > since)
    transfers = [x for x in select(own, kind="transfer") if start < x["time"] < start + seconds]
    return seconds - STEP_SECONDS, sum(x["time"] - x["start"] for x in transfers)


def _lost_rounds(trial: Trial, own: Sequence[Row], since: float) -> int:
    """Count the rounds after the fault that a replica did not commit with its own steps."""
    kept, first = set(), 0
    for previous, entry in pairwise(x for x in own if x["kind"] in ("step", "recovered", "commit")):
        if entry["kind"] == "commit" and entry["time"] < since:
            first = entry["step"]
        if entry["kind"] == "commit" and previous["kind"] == "step":
            kept.add(entry["step"])
    every = PERIOD // SETTINGS[trial.setting].get("fragments", 1)
    return len(set(range(first + every, NUM_STEPS + 1, every)) - kept)


def run_trial(folder: Path, seed: int) -> Row:
    """Run one trial in a network of its own, whose slow links make the phases last."""
    trial = Trial.from_seed(seed)
    rate = "10mbit" if trial.setting in ("int8", "fragments") else "20mbit"
    with open_lab(folder / str(seed), NUM_REPLICAS, rate) as lab:
        try:
            _play(lab, trial)
            outcome = judge(trial, lab.journal.read())
        except (TimeoutError, ChildProcessError) as error:
            outcome = {"hit": False, "survived": False, "error": str(error)}
    print(
        f"{trial.kind}, {trial.phase}, {trial.setting}: {outcome}; logs in {lab.folder}", flush=True
    )
    return asdict(trial) | outcome


def _shown(row: Row) -> Row:
    def seconds(key: str) -> str:
        return "–" if row.get(key) is None else f"{row[key]:.1f}"

    return {
        "seed": row["seed"],
        "fault": row["kind"],
        "phase": row["phase"] + ("" if row["hit"] else " (not confirmed)"),
        "setting": row["setting"],
        "victim": row["victim"],
        "outage, s": seconds("outage"),
        "survived": "yes" if row["survived"] else "no",
        "pause, s": seconds("pause"),
        "of it admission, s": seconds("recovering"),
        "rounds lost": row.get("lost_rounds", "–"),
        "failed attempts": row.get("failed_attempts", "–"),
        "back after, s": seconds("rejoin"),
    }


def main(folder: Path, output: Path, seeds: Sequence[int], num_jobs: int) -> bool:
    """Run the trials, a few at a time, and tell whether all hit their phase and were survived."""
    with ProcessPoolExecutor(num_jobs, PROCESSES) as pool:
        rows = list(pool.map(partial(run_trial, folder), seeds))
    save(output, "faults", rows, [_shown(row) for row in rows])
    return all(row["hit"] and row["survived"] for row in rows)
