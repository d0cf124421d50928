"""Measure the time to DDP's final loss on the study's language model: two hosts, one core each, real computation.

sudo python -m benchmarks.netlab.time_to_loss
"""

import argparse
import json
import logging
import math
import os
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from textwrap import fill
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer, seed_everything
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch._C._distributed_c10d import GradBucket
from torch.futures import Future
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from benchmarks.local_sgd import processor
from lightning_sgd import LocalSGDStrategy, OverlapLocalSGDStrategy
from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.study._power_sgd import _PowerSGD
from lightning_sgd.study.data import TextDataModule
from lightning_sgd.study.models import LanguageModel, WarmupCosine

from .counters import read
from .launch import node_command, run_nodes
from .network import INTERFACE, Network, running, why_not

NUM_HOSTS, BATCH_SIZE = 2, 4
SEED = 1
"""Learning rates were chosen with seed 0."""
GROWTH, MAX_SCHEDULES = 1.25, 4
BURST = 8
"""Kilobytes. The lab's default would let a whole compressed exchange pass at once."""
UNSHAPED = "unshaped"
RATES = {"100mbit": "100 Mbit/s", "1gbit": "1 Gbit/s", UNSHAPED: "unlimited rate"}


def _bfloat16_hook(_: None, bucket: GradBucket) -> Future[torch.Tensor]:
    """Average in bfloat16; torch's own hook requires NCCL."""
    gradients = bucket.buffer()
    work = dist.all_reduce(gradients.bfloat16().div_(NUM_HOSTS), async_op=True)
    reduced: Future[list[torch.Tensor]] = work.get_future()
    return reduced.then(lambda future: gradients.copy_(future.value()[0]))


class BFloat16(DDPStrategy):
    """DDP with bfloat16 gradients."""

    def configure_ddp(self) -> None:
        """Wrap the module, and register the hook."""
        super().configure_ddp()
        assert isinstance(self.model, DistributedDataParallel)
        self.model.register_comm_hook(None, _bfloat16_hook)


@dataclass(frozen=True)
class Contender:
    """A strategy, and its best peak learning rate from 0.007 to 0.02 in a simulation of its run."""

    make: Callable[[], Strategy]
    lr: float


CONTENDERS = {
    "DDP": Contender(DDPStrategy, 0.01),
    "DDP with bfloat16 gradients": Contender(BFloat16, 0.01),
    "DDP with PowerSGD": Contender(_PowerSGD, 0.01),
    "Local SGD": Contender(partial(LocalSGDStrategy, period=4, compression="int4"), 0.014),
    "Overlap-Local-SGD": Contender(
        partial(
            OverlapLocalSGDStrategy,
            outer_optimizer="delayed_average",
            period=4,
            fragments=4,
            compression="int4",
        ),
        0.014,
    ),
}


class Timed(LanguageModel):
    """Trains through a complete schedule, and reads the clocks and the interface before and after it."""

    def __init__(self, lr: float) -> None:
        super().__init__()
        self.lr = lr
        self.readings: list[tuple[float, float, int]] = []

    def configure_optimizers(self) -> Any:
        """Return the workload's AdamW and cosine schedule."""
        optimizer = torch.optim.AdamW(self.parameters(), self.lr)
        schedule = WarmupCosine(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def on_train_start(self) -> None:
        """Read, once all ranks are here."""
        dist.barrier()
        self.readings.append((time.perf_counter(), time.process_time(), read(INTERFACE).num_bytes))

    # After the strategy's final average.
    on_fit_end = on_train_start


def train(name: str, num_steps: int) -> dict[str, float]:
    """Train on this rank, and return the means over the ranks."""
    seed_everything(SEED, verbose=False)
    model, data = Timed(CONTENDERS[name].lr), TextDataModule(batch_size=BATCH_SIZE)
    trainer = Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=NUM_HOSTS,
        strategy=(strategy := CONTENDERS[name].make()),
        max_steps=num_steps,
        gradient_clip_val=1.0,
        limit_val_batches=0,
        barebones=True,
    )
    trainer.fit(model, datamodule=data)
    inputs, labels = data.val_set.tensors
    with torch.no_grad():
        loss = cross_entropy(model(inputs).flatten(0, 1), labels.flatten())
    traffic = getattr(strategy, "traffic", None)
    spent = [after - before for before, after in zip(*model.readings, strict=True)]
    values = torch.tensor([loss, *spent, *([traffic.seconds] if traffic else [])])
    dist.all_reduce(values)
    keys = ("loss", "seconds", "cpu_seconds", "bytes", "blocked_seconds")
    return {key: round(x / NUM_HOSTS, 5) for key, x in zip(keys, values.tolist(), strict=False)}


def steps_to(target: float, first: int, loss_after: Callable[[int], float]) -> int | None:
    """Return the length of the schedule that ends at a loss, or ``None`` if none of those tried does.

    The loss in the middle of a schedule says little, so complete schedules grow until one reaches the target. The
    result is interpolated between the last two, and rounded up to whole rounds.
    """
    before = math.nan
    for index in range(MAX_SCHEDULES):
        num_steps = round(first * GROWTH**index)
        loss = loss_after(num_steps)
        if loss <= target:
            excess = (target - loss) / (before - loss) if index else 0.0
            return 4 * math.ceil(num_steps / math.pow(GROWTH, excess) / 4)
        before = loss
    return None


def work(rate: str, first: int, file: Path) -> None:
    """On one rank: run every contender for as many steps as it needs, and add the results to the file."""
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    torch.set_flush_denormal(True)  # as in the study
    rank = int(os.environ["RANK"])
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    runs = json.loads(file.read_text(encoding="utf-8"))["runs"]

    def run(name: str, num_steps: int, *, is_timed: bool = False) -> dict[str, Any]:
        # Losses do not depend on the link, so any earlier run serves the search.
        key = {"contender": name, "steps": num_steps} | ({"rate": rate} if is_timed else {})
        found = next((each for each in runs if key.items() <= each.items()), None)
        if found is None:
            runs.append(found := key | {"rate": rate} | train(name, num_steps))
        return found

    target = run("DDP", first)["loss"]
    for name in CONTENDERS:
        needed = steps_to(target, first, partial(lambda x, steps: run(x, steps)["loss"], name))
        if needed is not None:
            run(name, needed, is_timed=True)["is_final"] = True
    if rank == 0:
        _write(file, runs)


def _write(file: Path, runs: list[dict[str, Any]]) -> None:
    lines = ",\n".join(map(json.dumps, runs))
    file.write_text(f'{{"runs": [\n{lines}\n]}}\n', encoding="utf-8")


def table(runs: list[dict[str, Any]]) -> str:
    """Make the Markdown table; the figures per step are those of the slowest link."""
    finals = {(x["contender"], x["rate"]): x for x in runs if x.get("is_final")}
    rates = [rate for rate in RATES if ("DDP", rate) in finals]
    titles = ["Strategy", "Steps", "Loss", *(f"s at {RATES[rate]}" for rate in rates)]
    titles += ["kB per step", "CPU ms per step", "Blocked ms per step"]
    rows = [titles, ["---", *["---:"] * (len(titles) - 1)]]
    for name in CONTENDERS:
        if (run := finals.get((name, rates[0]))) is None:
            rows.append([name, "not reached", *["–"] * (len(titles) - 2)])
            continue
        cells = [name, f"{run['steps']:,}", f"{run['loss']:.3f}"]
        for rate in rates:
            seconds, ddp = (finals[each, rate]["seconds"] for each in (name, "DDP"))
            cells.append(f"{seconds:.1f} ({ddp / seconds:.2f}×)")
        for key, unit in (("bytes", 1e3), ("cpu_seconds", 1e-3), ("blocked_seconds", 1e-3)):
            cells.append(f"{run[key] / unit / run['steps']:.1f}" if key in run else "–")
        rows.append(cells)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    """Measure on each link, and write the table."""
    parser = argparse.ArgumentParser(prog=__spec__.name, description=__doc__)
    parser.add_argument("--rates", nargs="+", choices=RATES, default=list(reversed(RATES)))
    parser.add_argument("--steps", type=int, default=2048, help="of DDP; a multiple of 4")
    parser.add_argument("--time-limit", type=float, default=1800.0, help="seconds for each link")
    parser.add_argument("--output", type=Path, default=Path("docs/results"))
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        return work(args.rates[0], args.steps, args.worker)
    if reason := why_not():
        sys.exit(reason)
    if len(os.sched_getaffinity(0)) < NUM_HOSTS:
        sys.exit(f"This scenario needs {NUM_HOSTS} cores, one per host.")
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    with tempfile.TemporaryDirectory() as folder:
        _write(file := Path(folder, "runs.json"), [])
        for rate in args.rates:
            print(f"{RATES[rate]} ...", flush=True)
            options = ["--worker", str(file), "--rates", rate, "--steps", str(args.steps)]
            network = Network(f"sgdlab{os.getpid()}", NUM_HOSTS, burst=BURST)
            with running(network, None if rate == UNSHAPED else rate):
                commands = [
                    node_command(network, i, options, __spec__.name) for i in range(NUM_HOSTS)
                ]
                run_nodes(commands, Path(folder), args.time_limit)
            _publish(json.loads(file.read_text(encoding="utf-8"))["runs"], args.output)
    return None


def _publish(runs: list[dict[str, Any]], output: Path) -> None:
    conditions = (
        f"{NUM_HOSTS} hosts with one core each ({processor()}), torch {torch.__version__}, gloo, no added latency. "
        f"{BATCH_SIZE} sequences of 32 bytes per rank and step. One seed, and one run per cell. In parentheses: "
        "times sooner than DDP. The last three columns are of the slowest link; bytes are the kernel's count per "
        "host, with headers."
    )
    output.mkdir(parents=True, exist_ok=True)
    _write(output / "netlab_text.json", runs)
    page = f"{table(runs)}\n\n{fill(conditions, 120)}\n"
    (output / "netlab_text.md").write_text(page, encoding="utf-8")
    print(table(runs), flush=True)


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
