"""Compare ShardedStepStrategy with DDP and torch's ZeroRedundancyOptimizer: state per rank, bytes and time per step.

All ranks share one machine and its loopback interface. Runs are taken in turns, so that other load meets all of them.

    python -m benchmarks.sharded_step --output docs/results/sharded_step_cpu.md
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median
from textwrap import fill
from typing import Any, NamedTuple

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, Strategy
from rich.progress import track
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import Optimizer
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, command, markdown, publish, silence
from lightning_sgd import MLBFGS, ShardedStepStrategy
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic, broadcast_traffic

WARM_UP = 5
PROCESSES: dict[str, Any] = {"start_method": START_METHOD, "timeout": timedelta(seconds=60)}
OPTIMIZERS: dict[str, tuple[type[Optimizer], dict[str, Any]]] = {
    "AdamW": (torch.optim.AdamW, {"lr": 1e-3}),
    # So that the history is full, and steps are as slow as they get, from the twelfth on.
    "mL-BFGS": (MLBFGS, {"lr": 1e-3, "curvature_every_n_steps": 1}),
}
COUPLED = ("mL-BFGS",)
"""Would be another method if each rank had some of the parameters, as with ZeroRedundancyOptimizer."""


class Line(NamedTuple):
    """One training: who exchanges what."""

    optimizer: str
    strategy: str
    num_ranks: int


class MLP(LightningModule):
    """A network whose optimizer takes a good part of a step."""

    def __init__(self, width: int, make: Callable[..., Optimizer]) -> None:
        super().__init__()
        # Four layers of one size, which ZeroRedundancyOptimizer can divide among up to four ranks.
        hidden = [torch.nn.Linear(width, width) for _ in range(4)]
        layers = chain.from_iterable((layer, torch.nn.ReLU()) for layer in hidden)
        self.net = torch.nn.Sequential(*layers, torch.nn.Linear(width, 10))
        self.make = make

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        """Return the cross-entropy of random labels."""
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Optimizer:
        """Return the optimizer, which shards its state itself with ZeroRedundancyOptimizer."""
        return self.make(self.parameters())


class Stopwatch(Callback):
    """Saves, on rank 0, seconds per step after a warm-up, bytes of the largest state of a rank, and bytes sent."""

    def __init__(self, file: Path) -> None:
        self.file, self.begin = file, 0.0

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Start the clock after the warm-up."""
        if trainer.global_step == WARM_UP:
            self.begin = time.perf_counter()

    def on_train_end(self, trainer: Trainer, *_: Any) -> None:
        """Stop the clock, and save what was measured."""
        measured = {"seconds": (time.perf_counter() - self.begin) / (trainer.global_step - WARM_UP)}
        (optimizer,) = trainer.optimizers
        inner = getattr(optimizer, "optim", optimizer)
        states = (value for state in inner.state.values() for value in state.values())
        own = sum(value.nbytes for value in states if isinstance(value, torch.Tensor))
        every = trainer.strategy.reduce(torch.tensor(float(own)), reduce_op="max")
        measured["state"] = float(every)
        traffic = getattr(trainer.strategy, "traffic", None)
        if traffic is not None:
            measured["bytes"] = traffic.num_bytes / trainer.global_step
        if trainer.is_global_zero:
            torch.save(measured, self.file)


def strategies(
    optimizer: str,
) -> dict[str, tuple[Callable[..., Strategy], Callable[..., Optimizer]]]:
    """Return constructors of strategy and optimizer by label."""
    cls, settings = OPTIMIZERS[optimizer]
    make = partial(cls, **settings)
    found: dict[str, tuple[Callable[..., Strategy], Callable[..., Optimizer]]] = {
        "DDP": (DDPStrategy, make)
    }
    if optimizer not in COUPLED:
        zero = partial(ZeroRedundancyOptimizer, optimizer_class=cls, **settings)
        found["DDP, ZeroRedundancyOptimizer"] = DDPStrategy, zero
    found["sharded step"] = ShardedStepStrategy, make
    return found


def measure(line: Line, width: int, num_steps: int) -> dict[str, float]:
    """Train once, and return what was measured."""
    strategy, make = strategies(line.optimizer)[line.strategy]
    count = 32 * num_steps * line.num_ranks
    x = torch.randn(count, width, generator=torch.Generator().manual_seed(0))
    data = DataLoader(TensorDataset(x, torch.arange(count) % 10), batch_size=32)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "measured"
        trainer = Trainer(
            accelerator="cpu",
            devices=line.num_ranks,
            strategy=strategy(**PROCESSES),
            max_epochs=1,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            callbacks=[Stopwatch(file)],
        )
        trainer.fit(MLP(width, make), data)
        result: dict[str, float] = torch.load(file)
    return result


def as_table(runs: dict[Line, list[dict[str, float]]], num_bytes: int) -> str:
    """Write a Markdown table with one line per training."""
    titles = ["optimizer", "ranks", "strategy", "state per rank, MB", "MB sent per step and rank"]
    titles += ["ms per step", "× DDP"]
    lines = [titles]
    for line, results in runs.items():
        sent, _ = all_reduce_traffic(num_bytes, line.num_ranks)
        if "Zero" in line.strategy:
            # Every rank sends what it has stepped to all others.
            sent += broadcast_traffic(num_bytes, line.num_ranks)[0]
        sent = results[0].get("bytes", sent)
        ddp = runs[line._replace(strategy="DDP")]
        ratios = (a["seconds"] / b["seconds"] for a, b in zip(results, ddp, strict=True))
        milliseconds = 1e3 * median(result["seconds"] for result in results)
        cells = [line.optimizer, str(line.num_ranks), line.strategy]
        cells += [f"{results[0]['state'] / 1e6:.2f}", f"{sent / 1e6:.2f}"]
        lines.append([*cells, f"{milliseconds:.1f}", f"{median(ratios):.2f}"])
    return markdown(lines)


def main() -> None:
    """Measure in turns, and print the page."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--width", type=int, default=500)
    parser.add_argument("--num-steps", type=int, default=30)
    parser.add_argument("--num-ranks", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    silence()
    runs: dict[Line, list[dict[str, float]]] = {
        Line(optimizer, strategy, num_ranks): []
        for optimizer in OPTIMIZERS
        for num_ranks in args.num_ranks
        for strategy in strategies(optimizer)
    }
    for _ in track(range(args.rounds), "Measuring ...", transient=True):
        for line, results in runs.items():
            results.append(measure(line, args.width, args.num_steps))
    num_parameters = sum(p.numel() for p in MLP(args.width, torch.optim.SGD).parameters())
    conditions = (
        f"{num_parameters} parameters, batches of 32 per rank, ranks of one thread, gloo over loopback. Medians of "
        f"{args.rounds} rounds of {args.num_steps} steps, ratios to DDP in the same round. State size is for the "
        "rank with the largest one. Bytes of the sharded step are counted; those of DDP are a ring all-reduce of the "
        "gradients, to which ZeroRedundancyOptimizer adds a broadcast of the parameters."
    )
    publish(args.output, command(), as_table(runs, 4 * num_parameters), fill(conditions, 120))


if __name__ == "__main__":
    main()
