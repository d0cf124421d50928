"""Time sign majority votes: counting on one core, and a full exchange against gloo's all-reduce.

python -m benchmarks.stochastic_sign
python -m benchmarks.stochastic_sign --num-ranks 8 --num-parameters 10000000
sudo python -m benchmarks.stochastic_sign --rate 200mbit
"""

from __future__ import annotations

import argparse
import math
import os
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
import torch.distributed as dist
from rich.table import Table
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

from benchmarks._shared import argument_parser, command, publish
from benchmarks.netlab.launch import run_module
from lightning_sgd import StoSign, majority_vote, pack_signs
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.functional.distributed.sign_votes import unpack_signs
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies.stochastic_sign.sign_vote import SignVote

Step = Callable[[], object]

WARM_UP = 4
"""Rounds before those that count: DDP rearranges its buckets after the first, and PowerSGD begins with the third."""


def cpu_times(lines: dict[str, Step], rounds: int) -> dict[str, float]:
    """Return the median CPU time of each line in milliseconds; lines are timed in turns."""
    seconds: dict[str, list[float]] = {name: [] for name in lines}
    for _ in range(rounds + 1):
        for name, step in lines.items():
            begin = time.thread_time()
            step()
            seconds[name].append(time.thread_time() - begin)
    return {name: 1e3 * median(times[1:]) for name, times in seconds.items()}


def sum_of_unpacked(votes: Tensor, num: int) -> Tensor:
    """Count votes as they are usually counted: unpack them and add up numbers."""
    total = torch.zeros(num, dtype=torch.int16)
    for row in votes:
        total += unpack_signs(row, num)
    return pack_signs(2 * total > len(votes))


def on_one_core(num: int) -> dict[str, Step]:
    """Return the parts of a vote that need no other rank."""
    gradient = torch.randn(num)
    generator = torch.Generator()
    compressor = StoSign(3.0)
    lines: dict[str, Step] = {
        "draw stochastic signs": lambda: compressor.draw(gradient, generator),
        "of which random numbers": lambda: torch.rand(num, generator=generator),
        "pack": partial(pack_signs, gradient > 0),
    }
    for n in (4, 16):
        votes, ties = pack_signs(torch.rand(n, num) < 0.5), pack_signs(torch.rand(num) < 0.5)
        lines[f"count {n} votes by words"] = partial(majority_vote, votes, ties)
        lines[f"count {n} votes by unpacking"] = partial(sum_of_unpacked, votes, num)
    return lines


class Exchange:
    """One gradient on one rank, exchanged in two ways."""

    def __init__(self, num: int) -> None:
        self.exchange = AllToAll(timedelta(seconds=60))
        self.param = torch.zeros(num, requires_grad=True)
        self.param.grad = torch.randn(num)
        optimizer = torch.optim.SGD([self.param], lr=0.1)
        self.replica = GradientReplica(0, optimizer, 1, {})
        rank, num_ranks = self.exchange.rank, self.exchange.num_ranks
        self.vote = SignVote(rank, num_ranks, "random", error_feedback=False)
        self.vote.fit(num, self.exchange, 0)
        self.generator = torch.Generator().manual_seed(rank)

    def all_reduce(self) -> None:
        """Average gradients, as DDP does in one bucket."""
        assert self.param.grad is not None
        dist.all_reduce(self.param.grad)
        self.param.grad.div_(self.exchange.num_ranks)

    def signs(self) -> None:
        """Draw, send and count signs, and take over the outcome."""
        vote, replica, n = self.vote, self.replica, self.exchange.num_ranks
        replica.pack(1.0, absent=False)
        rows = replica.gradients.rows
        draw = partial(StoSign(3.0).draw, generator=self.generator)
        parts = vote.draw(rows, 1, draw).view(n, -1)
        received, _ = replica.exchange_parts(self.exchange, parts, 1, 0)
        outcome = vote.decide([list(received)], n, None, self.generator)
        outcome = self.exchange.all_gather(outcome, Purpose.GRADIENTS, 0)
        replica.gradients.unpack(vote.decode(outcome, rows[0]), replica.gradients.used)
        replica.clear()


class Matrix(torch.nn.Module):
    """A matrix whose gradient costs next to nothing."""

    def __init__(self, num: int) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(shape_of(num)))

    def forward(self) -> Tensor:
        """Return the sum."""
        return self.weight.sum()


def shape_of(num: int) -> tuple[int, int]:
    """Return the shape of so many numbers that is nearest to a square: the best for PowerSGD."""
    rows = next(rows for rows in range(math.isqrt(num), 0, -1) if num % rows == 0)
    return rows, num // rows


def hooked(num: int) -> dict[str, Step]:
    """Return backward passes of DDP with the hooks of torch that compress gradients."""
    half, low_rank = (DistributedDataParallel(Matrix(num)) for _ in range(2))
    half.register_comm_hook(None, default_hooks.fp16_compress_hook)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=2)
    low_rank.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return {
        "DDP, fp16 hook": lambda: half().backward(),
        "DDP, PowerSGD hook of rank 1": lambda: low_rank().backward(),
    }


def work(rank: int, args: argparse.Namespace, folder: Path, meet: str) -> None:
    """Time all exchanges in turns on one rank."""
    dist.init_process_group("gloo", init_method=meet, rank=rank, world_size=args.num_ranks)
    num = args.num_parameters
    one = Exchange(num)
    no_grad = torch.no_grad()
    lines: dict[str, Step] = {
        "gloo all-reduce, float32": no_grad(one.all_reduce),
        **hooked(num),
        "stochastic signs": no_grad(one.signs),
    }
    seconds: dict[str, list[float]] = {name: [] for name in lines}
    for _ in range(WARM_UP + args.rounds):
        for name, step in lines.items():
            one.exchange.traffic.num_bytes = 0.0
            dist.barrier()
            begin = time.perf_counter()
            step()
            seconds[name].append(time.perf_counter() - begin)
    if rank == 0:
        found = {name: 1e3 * median(times[WARM_UP:]) for name, times in seconds.items()}
        sizes = [4 * num, 2 * num, 4 * sum(shape_of(num))]
        sent = [all_reduce_traffic(size, args.num_ranks)[0] for size in sizes]
        torch.save((found, [*sent, one.exchange.traffic.num_bytes]), folder / "found")


def main() -> None:
    """Time everything and print the tables."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--num-ranks", type=int, default=4)
    parser.add_argument("--num-parameters", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--rate", help="simulate links of this bandwidth, e.g. 200mbit")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    if args.worker:
        rank, meet, folder = args.worker
        work(int(rank), args, Path(folder), meet)
        return
    alone = Table()
    alone.add_column("on one core")
    alone.add_column("ms per million coordinates", justify="right")
    for name, milliseconds in cpu_times(on_one_core(args.num_parameters), args.rounds).items():
        alone.add_row(name, f"{milliseconds * 1e6 / args.num_parameters:.2f}")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if args.rate:
            run_module("benchmarks.stochastic_sign", args.num_ranks, args.rate, folder)
        else:
            given = (args, folder, f"file://{folder}/meet")
            start_processes(work, args=given, nprocs=args.num_ranks, start_method=START_METHOD)
        found, num_bytes = torch.load(folder / "found")
    together = Table()
    together.add_column("one gradient")
    for heading in ("ms", "speedup over all-reduce", "kB sent per rank"):
        together.add_column(heading, justify="right")
    plain = next(iter(found.values()))
    for (name, taken), sent in zip(found.items(), num_bytes, strict=True):
        together.add_row(name, f"{taken:.1f}", f"{plain / taken:.2f}", f"{sent / 1e3:.1f}")
    link = f"virtual Ethernet of {args.rate}" if args.rate else "loopback"
    conditions = (
        f"{args.num_parameters} parameters, {args.num_ranks} ranks of one thread on one machine, gloo over {link}; "
        f"medians of {args.rounds} rounds, CPU time on one core, and elapsed time for a gradient."
    )
    publish(args.output, command(), *([] if args.rate else [alone]), together, conditions)


if __name__ == "__main__":
    main()
