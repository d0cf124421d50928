"""Step time, memory, traffic and final weights without faults, beside LocalSGDStrategy and torchft's DiLoCo."""

from __future__ import annotations

import os
import random
import re
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torchft
from lightning.pytorch import Callback
from lightning.pytorch.strategies import Strategy
from torch.distributed import TCPStore  # type: ignore[attr-defined]  # not in its `__all__`
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader
from torchft.local_sgd import DiLoCo

import lightning_sgd
from benchmarks.netlab.counters import read
from benchmarks.netlab.network import INTERFACE
from lightning_sgd.study.models import MLP, LanguageModel

from .lab import PROCESSES, Lab, Row, open_lab, save, select
from .training import Workload, elastic, random_batches, trainer_for

if TYPE_CHECKING:
    from threading import Barrier

NUM_REPLICAS = 2
OURS, CONTROL, PEER = "ElasticLocalSGDStrategy", "LocalSGDStrategy", "torchft DiLoCo"
MEASURED = ("step", "local", "round", "bytes")


@dataclass(frozen=True)
class Case:
    """A model and a period. Contenders take turns of ``turn_steps`` steps, of which the first turn is not timed."""

    model: str
    period: int
    turn_steps: int
    num_turns: int

    def build(self, replica: int) -> tuple[Workload, DataLoader[Any]]:
        """Return the model, and the replica's batches."""
        torch.manual_seed(0)
        num_steps = self.turn_steps * self.num_turns
        if self.model == "MLP":
            return Workload(MLP()), random_batches((128, 784), num_steps, replica)
        batches = random_batches((4, 32), num_steps, replica, is_text=True)
        return Workload(LanguageModel(256, 3)), batches


CASES = (Case("MLP", 8, 48, 11), Case("transformer", 8, 8, 11), Case("transformer", 32, 32, 5))


class Meter(Callback):
    """Times every step, and waits after each turn until ``barrier`` begins the next."""

    def __init__(self, case: Case, barrier: Barrier) -> None:
        self.case, self.barrier, self.start = case, barrier, 0.0
        self.seconds: list[float] = []
        self.sent: list[int] = []

    def on_train_batch_end(self, *_: Any) -> None:
        """Note the end of a step."""
        self.seconds.append(time.perf_counter() - self.start)
        if len(self.seconds) % self.case.turn_steps == 0:
            self.barrier.wait()
            self.sent.append(read(INTERFACE).payload)
            self.barrier.wait()
        self.start = time.perf_counter()

    def result(self) -> Row:
        """Return for each turn the mean step, the mean step without a round, and what a round adds to that."""
        case = self.case
        steps = torch.tensor(self.seconds).view(case.num_turns, -1, case.period)[1:]
        local = steps[..., :-1].mean((1, 2))
        return {
            "step": steps.mean((1, 2)).tolist(),
            "local": local.tolist(),
            "round": (steps[..., -1].mean(1) - local).tolist(),
            "bytes": (self.sent[-1] - self.sent[0]) / steps[..., 0].numel(),
        }


def _fit(strategy: Strategy, model: Workload, data: Any, meter: Meter, num_nodes: int = 1) -> None:
    trainer = trainer_for(strategy, len(data), [meter], num_nodes=num_nodes)
    trainer.fit(model, data)


def _elastic(lab: Lab, replica: int, model: Workload, data: Any, meter: Meter) -> None:
    settings = {"period": meter.case.period, "outer_optimizer": "nesterov"}
    _fit(elastic(lab.lighthouse, replica, NUM_REPLICAS, **settings), model, data, meter)


def _local(lab: Lab, replica: int, model: Workload, data: Any, meter: Meter, **more: Any) -> None:
    os.environ.update(MASTER_ADDR=lab.network.address(0), MASTER_PORT="29500", LOCAL_RANK="0")
    os.environ.update(NODE_RANK=str(replica), GLOO_SOCKET_IFNAME=INTERFACE)
    strategy = lightning_sgd.LocalSGDStrategy(
        meter.case.period, outer_optimizer="nesterov", optimizer_state="keep", **more
    )
    _fit(strategy, model, data, meter, NUM_REPLICAS)


def _diloco(lab: Lab, replica: int, model: Workload, data: Any, meter: Meter, **more: Any) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    address = lab.network.address(replica)
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    inner = model.configure_optimizers()
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(),
        model.load_state_dict,
        model.state_dict,
        min_replica_size=NUM_REPLICAS,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=lab.lighthouse,
        replica_id=f"diloco{replica}",
        hostname=address,
        init_sync=False,
    )
    with DiLoCo(manager, [model], inner, outer, meter.case.period, **more):
        for batch in data:
            inner.zero_grad()
            model.training_step(batch).backward()
            inner.step()
            meter.on_train_batch_end()
    assert manager.current_step() == len(data) // meter.case.period, "A round was not committed."
    manager.shutdown()


CONTENDERS: dict[str, Callable[[Lab, int, Workload, Any, Meter], None]] = {
    OURS: _elastic,
    CONTROL: partial(_local, sigterm_every_n_batches=1),
    f"{CONTROL}, no SIGTERM checks": partial(_local, sigterm_every_n_batches=0),
    PEER: _diloco,
    f"{PEER}, one bucket": partial(_diloco, use_bucketization=True),
}


def memory(field: str) -> int:
    """Return this process's ``VmRSS`` (resident bytes) or ``VmHWM`` (their peak)."""
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    return 1024 * int(re.findall(rf"{field}:\s+(\d+)", status)[0])


def pin(replica: int) -> None:
    """Give this process, and the threads that it starts, a core of its own."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[replica % len(cores)]})


def _replica(lab: Lab, replica: int, name: str, case: Case, barrier: Barrier) -> None:
    pin(replica)
    model, data = case.build(replica)
    before, meter = memory("VmRSS"), Meter(case, barrier)
    CONTENDERS[name](lab, replica, model, data, meter)
    lab.journal.write("result", **meter.result(), memory=memory("VmHWM") - before)
    torch.save(parameters_to_vector(model.parameters()).detach(), lab.folder / f"{replica}.pt")


def _take_turns(labs: dict[str, Lab], case: Case, order: random.Random) -> None:
    """Start all contenders and let one train at a time, so that all see the same changes in the machine's speed."""
    barriers = {name: PROCESSES.Barrier(NUM_REPLICAS + 1, timeout=120) for name in labs}
    replicas = [
        lab.fork(index, _replica, name, case, barriers[name])
        for name, lab in labs.items()
        for index in range(NUM_REPLICAS)
    ]
    for barrier in barriers.values():
        barrier.wait()
    for _ in range(1, case.num_turns):
        for barrier in order.sample(list(barriers.values()), len(barriers)):
            barrier.wait()  # the turn begins
            barrier.wait()  # and has ended
    for barrier in barriers.values():
        barrier.wait()
    for process in replicas:
        process.join(120)
        if process.exitcode != 0:
            raise RuntimeError(f"A replica failed: see the logs in {labs[CONTROL].folder.parent}.")


def _outcome(lab: Lab, control: Lab) -> Row:
    """Return the means over the replicas of a contender's last run, and how far its weights are from the control's."""
    found = lab.journal.read("result")[-NUM_REPLICAS:]
    means = {
        key: np.mean([each[key] for each in found], 0).round(6).tolist()
        for key in (*MEASURED, "memory")
    }
    ours, theirs = (
        torch.stack([torch.load(each.folder / f"{index}.pt") for index in range(NUM_REPLICAS)])
        for each in (lab, control)
    )
    return {**means, "difference": float((ours - theirs).abs().max())}


def summarize(rows: list[Row]) -> list[Row]:
    """Return medians over all turns. Ratios are taken between neighboring turns, and shown with their quartiles."""
    shown = []
    for model, period, name in dict.fromkeys(
        (x["model"], x["period"], x["contender"]) for x in rows
    ):
        own, ours = (select(rows, model=model, period=period, contender=x) for x in (name, OURS))
        mid = {key: np.median([row[key] for row in own]) for key in MEASURED}
        ratios = np.divide([row["step"] for row in ours], [row["step"] for row in own])
        low, ratio, high = np.quantile(ratios, [0.25, 0.5, 0.75])
        shown.append(
            {
                "model, period": f"{model}, {period}",
                "contender": name,
                "ms per step": f"{1e3 * mid['step']:.2f}",
                "elastic ÷ this": "–" if name == OURS else f"{ratio:.2f} ({low:.2f}–{high:.2f})",
                "ms per local step": f"{1e3 * mid['local']:.2f}",
                "ms per round": f"{1e3 * mid['round']:.1f}",
                "MB per round": f"{mid['bytes'] / 1e6:.3f}",
                "weight difference": f"{max(row['difference'] for row in own):.1g}",
            }
        )
    return shown


def measure(folder: Path, cases: Sequence[Case], keys: Sequence[str]) -> list[Row]:
    """Give each contender its own hosts, run every case with new processes, and return some of their figures."""
    rows, order = [], random.Random(0)
    with ExitStack() as stack:
        labs = {
            name: stack.enter_context(open_lab(folder / str(index), NUM_REPLICAS))
            for index, name in enumerate(CONTENDERS)
        }
        for name, lab in labs.items():
            if not name.startswith(CONTROL):
                lab.start_lighthouse(NUM_REPLICAS)
        for case in cases:
            _take_turns(labs, case, order)
            for name, lab in labs.items():
                names = {"model": case.model, "period": case.period, "contender": name}
                outcome = _outcome(lab, labs[CONTROL])
                rows.append(names | {key: outcome[key] for key in keys})
    return rows


def measure_memory(folder: Path, output: Path) -> None:
    """Measure the peak memory of four rounds."""
    cases = [Case(model, 8, 16, 2) for model in ("MLP", "transformer")]
    rows = measure(folder, cases, ["memory"])
    shown = [
        {"contender": name}
        | {f"peak MB, {x['model']}": round(x["memory"] / 1e6) for x in select(rows, contender=name)}
        for name in CONTENDERS
    ]
    save(output, "memory", rows, shown)


def main(folder: Path, output: Path, num_repeats: int) -> None:
    """Time every case ``num_repeats`` times, then measure the memory."""
    rows = measure(folder, CASES * num_repeats, [*MEASURED, "difference"])
    save(output, "speed", rows, summarize(rows))
    measure_memory(folder, output)
