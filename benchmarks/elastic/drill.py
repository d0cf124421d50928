"""The acceptance drill: supervise twelve replicas through seeded faults, and report whose steps were committed."""

from __future__ import annotations

import math
import os
import random
import signal
import time
from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from .drill_replica import ACTIVE, OVER, PENDING, Board, train, warm_up
from .drill_schedule import FROM_INSIDE, MIN_REPLICAS, NUM_REPLICAS, PERIOD, Fault, Settings
from .drill_score import score
from .lab import Lab, Row, open_lab, open_loopback, save

if TYPE_CHECKING:
    from pathlib import Path

TARGET, MAX_CRASHES = 0.9, 20


class Supervisor:
    """Starts the replicas, restarts those that fail, and causes the faults that come from outside.

    Faults follow the run's progress instead of the clock, so a slow machine gets the same drill.
    """

    def __init__(self, lab: Lab, board: Board) -> None:
        self.lab, self.board, self.settings = lab, board, board.settings
        self.processes: dict[int, Any] = {}
        self.starts = dict.fromkeys(range(NUM_REPLICAS), 0.0)  # when, for those that do not run
        self.due: dict[int, float] = {}  # when, for faults whose position was reached
        self.crashes: Counter[int] = Counter()

    def run(self) -> None:
        """Return when all replicas have finished, or raise if the run stalls or a replica keeps failing."""
        settings = self.settings
        slow_round = settings.round_seconds + settings.join_timeout + 4 * settings.exchange_timeout
        patience = 30 + 3 * slow_round
        server = self.lab.start_lighthouse(
            MIN_REPLICAS,
            f"--join_timeout_ms={1000 * settings.join_timeout:.0f}",
            f"--heartbeat_timeout_ms={1000 * settings.heartbeat_timeout:.0f}",
        )
        front, moved = 0, time.monotonic()
        try:
            while self.processes or self.starts:
                if (position := max(self.board.positions)) > front:
                    front, moved = position, time.monotonic()
                if time.monotonic() > moved + patience:
                    raise TimeoutError(f"No progress for {patience:.0f} s after step {front}.")
                for index, fault in enumerate(self.board.faults):
                    if fault.kind not in FROM_INSIDE:
                        self._advance(index, fault, front)
                self._restart()
                time.sleep(0.02)
        finally:
            server.kill()
            server.wait()
            for replica in list(self.processes):
                self._end(replica)

    def _restart(self) -> None:
        for replica, process in list(self.processes.items()):
            if process.exitcode is not None and self._end(replica):
                self.crashes[replica] += 1
                if self.crashes[replica] == MAX_CRASHES:
                    raise ChildProcessError(f"Replica {replica} failed {MAX_CRASHES} times.")
                self.starts[replica] = time.monotonic() + self.settings.round_seconds / PERIOD
        for replica in [each for each, when in self.starts.items() if when <= time.monotonic()]:
            self.processes[replica] = self.lab.fork(replica, train, self.board)
            del self.starts[replica]

    def _end(self, replica: int) -> int:
        process = self.processes.pop(replica)
        process.kill()
        process.join()
        self.lab.journal.write("exit", replica=replica, process=process.pid, code=process.exitcode)
        return int(process.exitcode)

    def _advance(self, index: int, fault: Fault, front: int) -> None:
        board = self.board
        if board.phases[index] == ACTIVE and front >= fault.end:
            self._set(fault, is_active=False)
            board.mark(self.lab, index, OVER)
        if board.phases[index] != PENDING or front < fault.begin:
            return
        out = {x.victim for k, x in enumerate(board.faults) if board.phases[k] == ACTIVE}
        # An exchange begins when the slowest replica of the round has taken its last step.
        is_awaited = front == fault.begin and any(
            front - PERIOD < position < front and replica not in out
            for replica, position in enumerate(board.positions)
        )
        if index not in self.due and not is_awaited:
            exchange = 0.1 + 20 * (self.settings.latency or 0)
            span = self.settings.round_seconds / PERIOD if fault.begin % PERIOD else exchange
            delay = random.Random(f"{self.settings.seed} {index}").uniform(0, span)
            self.due[index] = time.monotonic() + delay
        is_due = time.monotonic() >= self.due.get(index, math.inf)
        is_exposed = fault.victim in self.processes and fault.victim not in out
        if fault.kind == "late join" or (is_due and is_exposed):
            board.mark(self.lab, index, ACTIVE)
            self._set(fault, is_active=True)

    def _set(self, fault: Fault, *, is_active: bool) -> None:
        victim = fault.victim
        if fault.kind in ("kill", "late join"):
            if victim in self.processes:
                self._end(victim)
            self.starts[victim] = math.inf if is_active else 0.0
        elif self.settings.latency is None:  # loopback has no link to cut
            if victim in self.processes:
                os.kill(self.processes[victim].pid, signal.SIGSTOP if is_active else signal.SIGCONT)
        elif fault.kind == "cut off":
            self.lab.set_link(victim, "down" if is_active else "up")
        else:
            self.lab.set_isolated(victim, is_active)


def run_drill(folder: Path, settings: Settings) -> Row:
    """Run the drill, and return its settings, figures, faults and verdict."""
    board, error = Board(settings), None
    warm_up()
    with (
        open_loopback(folder, NUM_REPLICAS)
        if settings.latency is None
        else open_lab(folder, NUM_REPLICAS, latency=settings.latency)
    ) as lab:
        supervisor = Supervisor(lab, board)
        try:
            supervisor.run()
        except (TimeoutError, ChildProcessError) as failure:
            error = str(failure)
    row: Row = asdict(settings) | {"error": error, "num_crashes": supervisor.crashes.total()}
    row["num_caused"] = len(lab.journal.read("fault"))
    if lab.journal.read("end"):
        row |= score(lab.journal.read(), NUM_REPLICAS, settings.max_steps, PERIOD)
    back_after = row.pop("back_after", {})
    row["has_passed"] = (
        error is None
        and (row["num_caused"], row["num_finished"]) == (settings.num_faults, NUM_REPLICAS)
        and row["is_equal"]
        and row["is_finite"]
        and row["of_healthy"] >= TARGET
    )
    faults = [asdict(x) | {"back_after": back_after.get(k)} for k, x in enumerate(board.faults)]
    return row | {"faults": faults}


def main(folder: Path, output: Path, settings: Settings) -> bool:
    """Run the drill, save its tables, and tell whether it passed."""
    row = run_drill(folder, settings)
    faults = row.pop("faults")

    def show(value: Any, spec: str = "") -> str:
        return "–" if value is None else format(value, spec)

    figures = {
        "passed": row["error"] or show(row["has_passed"]),
        "faults": f"{row['num_caused']} of {settings.num_faults}",
        "replicas that finished": show(row.get("num_finished")),
        "equal, finite weights": show(row.get("is_equal") and row["is_finite"]),
        "committed, of healthy steps": show(row.get("of_healthy"), ".1%"),
        "committed, of all computed steps": show(row.get("of_computed"), ".1%"),
        "committed, of `num_replicas` × `max_steps`": show(row.get("of_planned"), ".1%"),
        "last `elastic/committed_fraction`": show(row.get("logged_fraction"), ".1%"),
        "drops of a non-victim": show(row.get("num_dropped")),
        "exits with an error": row["num_crashes"],
        "held-out loss, final / initial": show(row.get("loss_ratio"), ".2f"),
        "wall time, s": show(row.get("seconds"), ".0f"),
        "without faults or exchanges, s": show(settings.num_rounds * settings.round_seconds, ".0f"),
    }
    if faults:
        shown = [
            {
                "fault": fault["kind"],
                "victim": fault["victim"],
                "round": show((fault["begin"] or fault["end"]) / PERIOD, ".1f"),
                "contributes again after, s": show(fault["back_after"], ".1f"),
            }
            for fault in faults
        ]
        save(output, "drill_faults", faults, shown)
    save(output, "drill", [row], [{"figure": key, "value": x} for key, x in figures.items()])
    return bool(row["has_passed"])
