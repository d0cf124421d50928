"""Time the strategies beside DDP, on two CPU ranks over loopback.

python -m benchmarks.strategy_steps --output docs/results/strategy_steps.md
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import time
from collections.abc import Callable
from statistics import median
from textwrap import fill
from typing import Any, NamedTuple

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
import torch._dynamo  # optimizers import it, which is not to be measured
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn

from benchmarks._shared import argument_parser, command, publish, silence, table_head
from benchmarks._strategies import DEFAULTS
from lightning_sgd._system.processes import START_METHOD

NARROW = 8
NUM_TOKENS = 32
WARMUP = 7
CYCLE = 12
"""Holds whole periods of every strategy. The first one also holds a matching of the second moments."""
STRATEGIES: dict[str, Callable[[], Any]] = {"DDP": DDPStrategy, **DEFAULTS}


class Costs(NamedTuple):
    """Milliseconds per step, elapsed and of the main thread."""

    elapsed: float
    thread: float


class Transformer(LightningModule):
    """Has 293 tensors, and reads the clocks once per cycle of steps."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.words, self.positions = (
            nn.Embedding(18 * width, width),
            nn.Embedding(NUM_TOKENS, width),
        )
        layers = (
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, norm_first=True) for _ in range(24)
        )
        self.net = nn.Sequential(*layers, nn.LayerNorm(width), nn.Linear(width, 18 * width, False))
        self.listed, self.is_narrow = list(self.parameters()), width == NARROW
        self.marks: list[tuple[float, float]] = []

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Read the clocks."""
        if batch_idx % CYCLE == WARMUP:
            self.marks.append((time.perf_counter(), time.thread_time()))

    def training_step(self, batch: Any) -> Tensor:
        """Predict random tokens; the narrow model only draws gradients, since its layers would add noise."""
        if self.is_narrow:
            weights = nn.utils.parameters_to_vector(self.listed)
            return weights @ torch.randn_like(weights)
        inputs, targets = torch.randint(self.words.num_embeddings, (2, NUM_TOKENS))
        return nn.functional.cross_entropy(
            self.net(self.words(inputs) + self.positions.weight), targets
        )

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Use fused AdamW."""
        return torch.optim.AdamW(self.parameters(), fused=True)


def run_rank(rank: int, name: str | None, width: int, num_cycles: int, results: Any) -> None:
    """Train; without a strategy, each process does so by itself."""
    os.environ["LOCAL_RANK"] = str(rank if name else 0)
    torch.manual_seed(rank)
    model = Transformer(width)
    num_steps = WARMUP + num_cycles * CYCLE + 1
    Trainer(
        accelerator="cpu",
        devices=2 if name else 1,
        strategy=STRATEGIES[name]() if name else "auto",
        max_steps=num_steps,
        barebones=True,
    ).fit(model, range(num_steps))
    if rank == 0:
        times = torch.tensor(model.marks, dtype=torch.float64).diff(dim=0).quantile(0.5, dim=0)
        results.put(Costs(*(1e3 * times / CYCLE).tolist()))


def measure(name: str | None, width: int, num_cycles: int) -> Costs:
    """Run a strategy in new processes."""
    context: Any = multiprocessing.get_context(START_METHOD)
    results = context.SimpleQueue()
    os.environ.update(WORLD_SIZE="2", MASTER_PORT=str(find_free_network_port()))
    ranks = [
        context.Process(target=run_rank, args=(r, name, width, num_cycles, results))
        for r in range(2)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    if any(process.exitcode for process in ranks):
        raise RuntimeError(f"{name} failed.")
    costs: Costs = results.get()
    return costs


def host_times(names: list[str], repeats: int) -> dict[str, float]:
    """Return the milliseconds that each strategy adds to the main thread; they take turns, since machines drift."""
    turns = [
        {name: measure(name, NARROW, 3).thread for name in (None, *names)} for _ in range(repeats)
    ]
    return {name: median(turn[name] - turn[None] for turn in turns) for name in names}


def main() -> None:
    """Measure, and print the page."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--width", type=int, default=304)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", default="", help="a part of the rows to time beside DDP")
    args = parser.parse_args()
    names = [name for name in STRATEGIES if name == "DDP" or args.only in name]
    silence()
    gc.freeze()  # or every rank's collections would copy the pages of the imported modules
    host = host_times(names, args.repeats)
    steps = {name: measure(name, args.width, 1).elapsed for name in names}
    rows = [table_head("strategy", "step, ms", "against DDP", "host time, ms", "against DDP")]
    for name in names:
        step = f"{steps[name]:.0f} | {steps[name] / steps['DDP']:.2f}×"
        rows.append(f"| {name} | {step} | {host[name]:.1f} | {host[name] / host['DDP']:.1f}× |")
    num_weights = sum(x.numel() for x in Transformer(args.width).listed)
    conditions = (
        f"Rank 0 of 2 gloo ranks over loopback, one thread each, without logging. "
        f"*Step* is that of a transformer with {num_weights / 1e6:.0f}M "
        f"weights in 293 tensors, fused AdamW and {NUM_TOKENS} random tokens per batch, from one run of {CYCLE} steps "
        f"each. *Host time* is the CPU time that the main thread spends beyond a step "
        f"of a single device, with the same tensors at width {NARROW} and random gradients: the median of "
        f"{args.repeats} runs, taken in turns."
    )
    publish(args.output, command(), "\n".join(rows), fill(conditions, 120))


if __name__ == "__main__":
    main()
