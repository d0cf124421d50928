"""Time whole training steps of the Trainer with ByzantineStrategy and with DDP.

One network is trained with small batches, where a step is mostly exchange, and with large ones, where it is mostly
computation. Strategies train in turns, so that other load on the machine affects all of them.

    python -m benchmarks.byzantine_step
    sudo python -m benchmarks.byzantine_step --rate 200mbit
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments.torchelastic import TorchElasticEnvironment
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, Strategy
from rich.table import Table
from torch import Tensor, nn
from torch.multiprocessing.spawn import start_processes

from benchmarks._shared import argument_parser, command, publish, silence
from benchmarks.netlab.launch import run_module
from lightning_sgd import ByzantineStrategy
from lightning_sgd._system.processes import START_METHOD

WARM_UP = 3
"""Steps before those that count: DDP rearranges its buckets in the second."""


class Net(LightningModule):
    """Eight square layers; notes when each step ends.

    Args:
        width: Units per layer.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(
            *(nn.Sequential(nn.Linear(width, width), nn.ReLU()) for _ in range(8))
        )
        self.ends: list[float] = []

    def training_step(self, batch: Tensor) -> Tensor:
        """Return the error of reconstruction."""
        return nn.functional.mse_loss(self.net(batch), batch)

    def on_train_batch_end(self, *_: Any) -> None:
        """Note the time."""
        self.ends.append(time.perf_counter())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return plain SGD."""
        return torch.optim.SGD(self.parameters(), lr=0.01)


def lines(num_ranks: int) -> dict[str, Callable[[], Strategy]]:
    """Return the strategies by name; the first is the one that all are compared with."""
    ours = partial(ByzantineStrategy, "filter", num_ranks // 4)
    return {
        "DDP": DDPStrategy,
        "DDP, buckets of 1 MB": partial(DDPStrategy, bucket_cap_mb=1),
        "default": ByzantineStrategy,
        "cclip": partial(ByzantineStrategy, "cclip"),
        "filter, no overlap": partial(ours, overlap=False),
        "filter, overlap": partial(ours, overlap=True),
        "filter, worker momentum": partial(ours, worker_momentum=0.9),
    }


def seconds_per_step(strategy: Strategy, batch_size: int, args: argparse.Namespace) -> float:
    """Train once on this rank, and return the mean time of a step."""
    net = Net(args.width)
    generator = torch.Generator().manual_seed(dist.get_rank())
    batch = torch.randn(batch_size, args.width, generator=generator)
    trainer = Trainer(
        accelerator="cpu",
        devices=1 if args.rate else args.num_ranks,
        num_nodes=args.num_ranks if args.rate else 1,
        strategy=strategy,
        plugins=[TorchElasticEnvironment()],
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(net, iter([batch] * (WARM_UP + args.steps)))
    return float((net.ends[-1] - net.ends[WARM_UP - 1]) / args.steps)


def work(rank: int, args: argparse.Namespace, folder: Path, meet: str) -> None:
    """Time all lines on one rank."""
    host, local = (rank, 0) if args.rate else (0, rank)
    place = {"RANK": rank, "GROUP_RANK": host, "LOCAL_RANK": local, "WORLD_SIZE": args.num_ranks}
    os.environ.update({name: str(value) for name, value in place.items()})
    silence()
    dist.init_process_group("gloo", init_method=meet, rank=rank, world_size=args.num_ranks)
    seconds: dict[tuple[int, str], list[float]] = {}
    for batch_size in args.batch_sizes:
        for _ in range(args.rounds):
            for name, make in lines(args.num_ranks).items():
                taken = seconds_per_step(make(), batch_size, args)
                seconds.setdefault((batch_size, name), []).append(taken)
    if rank == 0:
        torch.save(seconds, folder / "found")
    dist.barrier()


def table_of(seconds: dict[tuple[int, str], list[float]]) -> Table:
    """Make the table of medians over the rounds; ratios are taken within a round."""
    table = Table("one step")
    for heading in ("batch", "ms", "× DDP", "min", "max"):
        table.add_column(heading, justify="right")
    for (batch_size, name), times in seconds.items():
        ratios = [x / y for x, y in zip(times, seconds[batch_size, "DDP"], strict=True)]
        numbers = (f"{ratio:.2f}" for ratio in (median(ratios), min(ratios), max(ratios)))
        table.add_row(name, str(batch_size), f"{1e3 * median(times):.1f}", *numbers)
    return table


def main() -> None:
    """Time all lines in turns, and print the table."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--num-ranks", type=int, default=4)
    parser.add_argument("--width", type=int, default=360, help="360 makes a million parameters")
    parser.add_argument("--batch-sizes", type=int, nargs="+", default=[32, 1024])
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rate", help="simulate links of this bandwidth, e.g. 200mbit")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        rank, meet, folder = args.worker
        work(int(rank), args, Path(folder), meet)
        return
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if args.rate:
            run_module("benchmarks.byzantine_step", args.num_ranks, args.rate, folder)
        else:
            given = (args, folder, f"file://{folder}/meet")
            start_processes(work, args=given, nprocs=args.num_ranks, start_method=START_METHOD)
        seconds = torch.load(folder / "found")
    conditions = (
        f"{sum(param.numel() for param in Net(args.width).parameters())} parameters, {args.num_ranks} ranks of one "
        f"thread, gloo over {args.rate or 'loopback'}; {args.rounds} rounds of "
        f"{args.steps} steps."
    )
    publish(args.output, command(), table_of(seconds), conditions)


if __name__ == "__main__":
    main()
