"""Benchmark priority sampling: sampling and update times, overhead per step, and scaling with the number of ranks.

    python -m benchmarks.priority_sampling

Times are CPU times of one thread. The first table draws batches of 256 with weights that change between draws, which
is what priorities need; peers that freeze their weights are built anew. The second trains the CNN of the demo with and
without the callback, and with `draw_every_n_batches`, in turns. The third times draw,
all-gather and update on several processes of this machine.
"""

from __future__ import annotations

import contextlib
import gc
import io
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from statistics import median, quantiles
from threading import Semaphore

import numpy as np
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, Trainer, seed_everything
from rich.table import Table
from torch.multiprocessing.spawn import start_processes
from torch.utils.data import WeightedRandomSampler

from benchmarks._shared import argument_parser, publish, silence
from lightning_sgd import (
    DigitsClassifier,
    DigitsDataModule,
    MaSS,
    PrioritySampler,
    PrioritySampling,
    SumTree,
)
from lightning_sgd._system.processes import START_METHOD

BATCH = 256
STEPS_PER_TURN = 4
GROUP = 16
LATENCY, BANDWIDTH = 25e-6, 10e9
"""Of the network to which the collective is extrapolated: seconds per message, bytes per second."""


@dataclass(frozen=True, slots=True)
class Result:
    """One way to draw.

    Attributes:
        peer: Its name.
        num_samples: Size of the data set.
        draw: Microseconds for a batch, with what the peer has to build for it.
        update: Microseconds to change the weights of a batch.
        ratio: Of both together to the sum tree, in this run.
    """

    peer: str
    num_samples: int
    draw: float
    update: float
    ratio: float = 1.0


def cpu_time(function: Callable[[], object], seconds: float = 0.3) -> float:
    """Median CPU time of a call in microseconds."""
    function()
    times: list[float] = []
    end = time.process_time() + seconds
    while len(times) < 3 or time.process_time() < end:
        start = time.process_time()
        function()
        times.append(time.process_time() - start)
    return 1e6 * median(times)


def draws(num: int) -> list[Result]:
    """All peers with as many samples."""
    generator = torch.Generator().manual_seed(0)
    weights = torch.rand(num, generator=generator, dtype=torch.float64) + 1e-3
    indices = torch.randint(num, (BATCH,), generator=generator)
    new = torch.rand(BATCH, generator=generator, dtype=torch.float64) + 1e-3
    tree = SumTree(num)
    tree.rebuild(weights)
    random, array = np.random.default_rng(0), weights.numpy()
    singles = weights.float()

    def scatter() -> None:
        weights[indices] = new

    def sampler() -> list[int]:
        return list(WeightedRandomSampler(weights, BATCH))  # type: ignore[arg-type]  # takes tensors

    def draw_tree() -> object:
        tree._total = None  # as after an update
        return tree.sample(BATCH, generator)

    peers: dict[str, Callable[[], object]] = {
        "WeightedRandomSampler": sampler,
        "torch.multinomial": lambda: torch.multinomial(weights, BATCH, True, generator=generator),
        "numpy Generator.choice": lambda: random.choice(num, BATCH, p=array / array.sum()),
        "cumsum and searchsorted": lambda: torch.searchsorted(
            weights.cumsum(0), torch.rand(BATCH, generator=generator) * weights.sum()
        ),
    }
    if num <= 2**24:
        peers["torch.multinomial, float32"] = lambda: torch.multinomial(
            singles, BATCH, True, generator=generator
        )
    ours = Result("SumTree", num, cpu_time(draw_tree), cpu_time(lambda: tree.set(indices, new)))
    update = cpu_time(scatter)
    results = [ours]
    for name, function in peers.items():
        draw = cpu_time(function)
        results.append(Result(name, num, draw, update, (draw + update) / (ours.draw + ours.update)))
    return results


class DemoCNN(DigitsClassifier):
    """The network of the demo; it pauses every few steps while other trainings have their turn."""

    pause: Callable[[], None]

    def __init__(self) -> None:
        super().__init__(architecture="cnn", batch_norm=True)

    def on_train_batch_start(self, batch: object, batch_idx: int) -> None:
        """End the turn."""
        if batch_idx % STEPS_PER_TURN == 0:
            self.pause()

    def configure_optimizers(self) -> MaSS:
        """As in the demo."""
        return MaSS(self.parameters(), lr=0.1)


def step_time(
    callbacks: list[Callback], batch_size: int, epochs: int, pause: Callable[[], None]
) -> float:
    """CPU milliseconds per step of a training, start and end included."""
    seed_everything(0, verbose=False)
    trainer = Trainer(
        max_epochs=epochs,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        limit_val_batches=0,
        callbacks=list(callbacks),
    )
    data = DigitsDataModule(batch_size=batch_size)
    start = time.thread_time()
    module = DemoCNN()
    module.pause = pause
    trainer.fit(module, data)
    return 1e3 * (time.thread_time() - start) / trainer.global_step


def in_turns(variants: list[list[Callback]], batch_size: int, epochs: int) -> list[float]:
    """The step time with each list of callbacks.

    The speed of a shared machine changes within a second by more than what is measured. So every training has a thread,
    and only one of them runs at a time, for a few steps.
    """
    gc.collect()  # or a full collection falls on one of the trainings by chance
    turns = [Semaphore(number == 0) for number in range(len(variants))]

    def train(number: int) -> float:
        own, following = turns[number], turns[(number + 1) % len(turns)]

        def pause() -> None:
            following.release()
            own.acquire()

        if sys.platform == "linux":  # cores differ in speed, so all threads take the same one
            os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
        own.acquire()
        try:
            return step_time(variants[number], batch_size, epochs, pause)
        finally:
            following.release(10**6)  # nobody waits for a training that is over, or has failed

    with ThreadPoolExecutor(len(variants)) as pool:
        return list(pool.map(train, range(len(variants))))


def overheads(quick: bool) -> Table:
    """What the callback adds to a training step, by batch size, beside a callback that does nothing."""
    table = Table(
        "batch",
        "ms/step without",
        "with",
        "overhead",
        "quartiles",
        "empty callback",
        f"groups of {GROUP}",
    )

    def variants() -> list[list[Callback]]:
        grouped = PrioritySampling(save_figure=False, draw_every_n_batches=GROUP)
        return [[], [PrioritySampling(save_figure=False)], [Callback()], [grouped]]

    for batch_size in (64, 256):
        epochs = 2 if quick else 10 * batch_size // 64
        _, *rounds = (
            in_turns(variants(), batch_size, num)
            for num in [2] + [epochs] * (2 if quick else 7)  # the first round warms up
        )
        low, middle, high = quantiles(ours / plain - 1 for plain, ours, *_ in rounds)
        table.add_row(
            str(batch_size),
            f"{median(plain for plain, *_ in rounds):.2f}",
            f"{median(ours for _, ours, *_ in rounds):.2f}",
            f"{middle:.1%}",
            f"{low:.1%} – {high:.1%}",
            f"{median(empty / plain - 1 for plain, _, empty, _ in rounds):.1%}",
            f"{median(grouped / plain - 1 for plain, *_, grouped in rounds):.1%}",
        )
    return table


def work(rank: int, num_ranks: int, folder: str, num_steps: int) -> None:
    """Draw, exchange and update on one of several ranks; the first writes the times down."""
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        init_method=f"file://{folder}/{num_ranks}",
        rank=rank,
        world_size=num_ranks,
        timeout=timedelta(seconds=60),
    )
    sampler = PrioritySampler(1_000_000, BATCH // num_ranks, num_ranks, rank, warmup_epochs=0)
    scores = torch.rand(BATCH // num_ranks)
    cpu = waited = 0.0
    start = time.perf_counter()
    for _ in range(num_steps):
        begin = time.process_time()
        sampler.draw()
        draw = sampler.take()
        cpu += time.process_time() - begin
        begin = time.perf_counter()
        parts = [torch.empty_like(scores) for _ in range(num_ranks)]
        if num_ranks > 1:
            dist.all_gather(parts, scores)
        else:
            parts = [scores]
        waited += time.perf_counter() - begin
        begin = time.process_time()
        sampler.update(draw, torch.cat(parts))
        cpu += time.process_time() - begin
    total = time.perf_counter() - start
    if rank == 0:
        times = [
            1e6 * cpu / num_steps,
            1e6 * waited / num_steps,
            num_steps * BATCH / num_ranks / total,
        ]
        Path(folder, f"{num_ranks}.json").write_text(json.dumps(times), encoding="utf-8")
    dist.destroy_process_group()


def by_ranks(quick: bool) -> Table:
    """Samples per second on 1, 2 and 4 processes, and what the exchange would take on a network."""
    table = Table(
        "ranks", "sampler, µs CPU", "all-gather, µs here", "µs on a network *", "samples/s per rank"
    )
    num_steps = 20 if quick else 1000
    with tempfile.TemporaryDirectory() as folder:
        for num_ranks in (1, 2, 4):
            arguments = (num_ranks, folder, num_steps)
            start_processes(work, args=arguments, nprocs=num_ranks, start_method=START_METHOD)
            cpu, waited, speed = json.loads(
                Path(folder, f"{num_ranks}.json").read_text(encoding="utf-8")
            )
            there = (num_ranks - 1) * (LATENCY + 4 * BATCH / num_ranks / BANDWIDTH)
            table.add_row(
                str(num_ranks), f"{cpu:.0f}", f"{waited:.0f}", f"{1e6 * there:.0f}", f"{speed:,.0f}"
            )
        for num_ranks in (64,):
            there = (num_ranks - 1) * (LATENCY + 4 * BATCH / num_ranks / BANDWIDTH)
            table.add_row(str(num_ranks), "–", "–", f"{1e6 * there:.0f}", "–")
    return table


def table_of(results: list[Result]) -> Table:
    """One row per peer and size."""
    table = Table("samples", "sampler", "µs/draw", "µs/update", "ratio")
    for r in results:
        times = (f"{r.draw:.0f}", f"{r.update:.0f}", f"{r.ratio:.1f}")
        table.add_row(f"{r.num_samples:.0e}", r.peer, *times)
    return table


def main() -> None:
    """Measure, print, and keep the tables."""
    parser = argument_parser(__doc__, output="FOLDER", quick="small sizes only (smoke test)")
    parts = ("draws", "step", "ranks")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts, help="what to measure")
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    sizes = (10**4,) if options.quick else (10**5, 10**6, 10**7)
    stems = {"draws": "cpu", "step": "step", "ranks": "ranks"}
    for part in options.parts:
        if part == "draws":
            table = table_of([result for size in sizes for result in draws(size)])
        elif part == "step":
            with contextlib.redirect_stderr(io.StringIO()):
                table = overheads(options.quick)
        else:
            table = by_ranks(options.quick)
        publish(options.output and options.output / f"priority_sampling_{stems[part]}.md", table)
    network = f"{1e6 * LATENCY:.0f} µs and {BANDWIDTH / 1e9:.0f} GB/s"
    print(f"* extrapolated, not measured: a ring with {network} per message")


if __name__ == "__main__":
    main()
