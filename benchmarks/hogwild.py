"""Compare lock-free updates with DDP, independent processes, and a plain PyTorch Hogwild script.

The model is a wide table of which every sample reads a few rows (``EmbeddingBag``): logistic regression on 20 of many
features. All ways are taken in turns, so that whatever else the machine does meets all. Two processes that share
nothing are what the machine gives at that moment.

    python -m benchmarks.hogwild --output docs/results
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from statistics import median
from textwrap import fill
from typing import TYPE_CHECKING, Any, TypeAlias

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, Strategy
from rich.progress import track
from torch.multiprocessing.spawn import start_processes
from torch.nn.functional import binary_cross_entropy_with_logits as logistic_loss
from torch.utils.data import DataLoader, Dataset

from benchmarks._shared import argument_parser, command, markdown, publish, silence
from lightning_sgd import HogwildStrategy
from lightning_sgd._system.processes import START_METHOD

if TYPE_CHECKING:
    import argparse

NUM_FEATURES, WIDTH, LR = 20, 16, 2.0
WARM_UP = 5
PROCESSES: dict[str, Any] = {"start_method": START_METHOD, "timeout": timedelta(seconds=120)}

Batch: TypeAlias = tuple[torch.Tensor, torch.Tensor]
Result: TypeAlias = dict[str, float]


@dataclass(frozen=True)
class Task:
    """What is trained.

    Attributes:
        num_rows: Rows of the table.
        batch_size: Samples in a batch.
        num_batches: Batches for all processes together.
    """

    num_rows: int
    batch_size: int
    num_batches: int


class Samples(Dataset[Batch]):
    """Whole batches of rows to read, with labels by a hidden model."""

    def __init__(self, task: Task) -> None:
        generator = torch.Generator().manual_seed(0)
        shape = task.num_batches, task.batch_size, NUM_FEATURES
        # Most reads go to few rows, as words and items are distributed.
        uniform = torch.rand(shape, generator=generator)
        self.rows = (task.num_rows * uniform**3).long()
        hidden = torch.randn(task.num_rows, generator=generator)
        self.labels = (hidden[self.rows].sum(dim=2) > 0).float()

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> Batch:
        return self.rows[index], self.labels[index]


@cache
def samples(task: Task) -> Samples:
    """Make the batches once for all that train with them."""
    return Samples(task)


class Table(torch.nn.Module):
    """Adds up a few rows of a table and maps them to one number."""

    def __init__(self, num_rows: int, *, sparse: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.rows = torch.nn.EmbeddingBag(num_rows, WIDTH, mode="sum", sparse=sparse)
        torch.nn.init.normal_(self.rows.weight, std=0.1)
        self.last = torch.nn.Linear(WIDTH, 1)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """Return the logits of a batch."""
        logits: torch.Tensor = self.last(self.rows(rows)).squeeze(1)
        return logits

    def loss(self, batch: Batch) -> torch.Tensor:
        """Return the mean loss of a batch."""
        return logistic_loss(self(batch[0]), batch[1])


class Model(LightningModule):
    """The table under the Trainer; each process reads every n-th batch."""

    def __init__(self, data: Samples, num_rows: int, *, sparse: bool) -> None:
        super().__init__()
        self.data, self.table = data, Table(num_rows, sparse=sparse)

    def train_dataloader(self) -> DataLoader[Batch]:
        """Return the batches of this process."""
        mine = range(self.global_rank, len(self.data), self.trainer.world_size)
        return DataLoader(self.data, batch_size=None, sampler=mine)

    def training_step(self, batch: Batch) -> torch.Tensor:
        """Return the loss."""
        return self.table.loss(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return plain SGD."""
        return torch.optim.SGD(self.parameters(), LR)


class Stopwatch(Callback):
    """Saves when this process ended its warm-up and its last batch."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.times = folder, [0.0, 0.0]

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Take the time."""
        self.times[trainer.global_step > WARM_UP] = time.monotonic()

    def on_train_end(self, trainer: Trainer, *_: Any) -> None:
        """Save the times."""
        torch.save(self.times, self.folder / f"{trainer.global_rank}")


class Apart(Callback):
    """Gives each process parameters of its own, with all else as it is."""

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        """Leave the shared memory before the first batch."""
        if trainer.global_step == 0:
            assert isinstance(trainer.strategy, HogwildStrategy)
            assert trainer.strategy.shared is not None
            trainer.strategy.shared.detach()


def speed(folder: Path, num_batches: int) -> float:
    """Return the batches per second of all processes together."""
    times = [torch.load(file) for file in folder.iterdir()]
    begin, end = min(t[0] for t in times), max(t[1] for t in times)
    return float((num_batches - WARM_UP * len(times)) / (end - begin))


def train(
    make: Callable[[], Strategy] | None,
    task: Task,
    *,
    sparse: bool = True,
    callbacks: Sequence[Callback] = (),
) -> Result:
    """Train for one epoch with two processes, or with one without a strategy."""
    data = samples(task)
    model = Model(data, task.num_rows, sparse=sparse)
    with tempfile.TemporaryDirectory() as folder:
        trainer = Trainer(
            accelerator="cpu",
            devices=1 if make is None else 2,
            strategy="auto" if make is None else make(),
            max_epochs=1,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            use_distributed_sampler=False,
            callbacks=[Stopwatch(Path(folder)), *callbacks],
        )
        trainer.fit(model)
        return {
            "speed": speed(Path(folder), task.num_batches),
            "loss": final_loss(model.table, data),
        }


@torch.no_grad()
def final_loss(table: Table, data: Samples) -> float:
    """Return the mean loss over the batches that were trained."""
    return float(torch.stack([table.loss(data[index]) for index in range(len(data))]).mean())


def by_hand(task: Task) -> Result:
    """Train as the scripts of ``torch.multiprocessing`` do, without the Trainer."""
    data, table = samples(task), Table(task.num_rows, sparse=True)
    table.share_memory()
    with tempfile.TemporaryDirectory() as folder:
        arguments = table, data, Path(folder)
        start_processes(work, arguments, nprocs=2, start_method=START_METHOD)
        return {"speed": speed(Path(folder), task.num_batches), "loss": final_loss(table, data)}


def work(rank: int, table: Table, data: Samples, folder: Path) -> None:
    """Train on every second batch in a process of its own."""
    optimizer = torch.optim.SGD(table.parameters(), LR)
    times = [0.0, 0.0]
    mine = DataLoader(data, batch_size=None, sampler=range(rank, len(data), 2))
    for step, batch in enumerate(mine, start=1):
        optimizer.zero_grad()
        table.loss(batch).backward()
        optimizer.step()
        times[step > WARM_UP] = time.monotonic()
    torch.save(times, folder / f"{rank}")


def ways() -> dict[str, Callable[[Task], Result]]:
    """Return what is compared, by name; all but the last with the Trainer."""
    hogwild = partial(HogwildStrategy, **PROCESSES)
    ddp = partial(DDPStrategy, **PROCESSES)
    return {
        "HogwildStrategy": partial(train, hogwild),
        "2 processes that share nothing": partial(train, hogwild, callbacks=[Apart()]),
        "1 process": partial(train, None),
        "DDP, sparse gradients": partial(train, ddp),
        "DDP, dense gradients": partial(train, ddp, sparse=False),
        "by hand, without the Trainer": by_hand,
    }


def measure(task: Task, num_rounds: int) -> dict[str, list[Result]]:
    """Train in all ways, in turns."""
    found: dict[str, list[Result]] = {name: [] for name in ways()}
    for _ in track(range(num_rounds), f"{task.num_rows} rows ...", transient=True):
        for name, way in ways().items():
            # Dense gradients take a hundred times as long for a large table.
            few = replace(task, num_batches=max(task.num_batches // 20, 40))
            found[name].append(way(few if "dense" in name else task))
    return found


def lines(num_rows: int, runs: dict[str, list[Result]]) -> Iterator[list[str]]:
    """Yield a line of the table for each way."""
    ours = [run["speed"] for run in runs["HogwildStrategy"]]
    reference = median(run["loss"] for run in runs["1 process"])
    for name, results in runs.items():
        speeds = [run["speed"] for run in results]
        # The best of all rounds: other work on the machine only ever slows down.
        ratio = max(ours) / max(speeds)
        loss = median(run["loss"] for run in results)
        # Dense gradients are measured on fewer samples, and of models that share nothing one is lost.
        is_comparable = "dense" not in name and "nothing" not in name
        change = f"{loss:.4f} ({100 * (loss / reference - 1):+.1f} %)"
        compared = change if is_comparable else "–"
        yield [f"{num_rows:,}", name, f"{max(speeds):.0f}", f"{ratio:.2f}", compared]


def as_page(found: dict[int, dict[str, list[Result]]], args: argparse.Namespace) -> str:
    """Write the command, the table and the conditions of the measurement."""
    titles = ["rows", "", "batches/s", "HogwildStrategy / this", "loss at equal samples"]
    rows = [titles]
    rows += [line for num_rows, runs in found.items() for line in lines(num_rows, runs)]
    table = markdown(rows)
    conditions = (
        f"Batches of {args.batch_size} samples, each of which reads {NUM_FEATURES} rows of {WIDTH} numbers; "
        f"{args.num_batches} batches for all processes together (dense gradients: fewer), one thread per process. "
        f"Speeds are the best of {args.rounds} interleaved rounds, "
        "losses are medians (in parentheses: vs. one process)."
    )
    return f"{command()}\n\n{table}\n\n{fill(conditions, 120)}\n"


def main() -> None:
    """Measure, print, keep."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--batch-size", type=int, default=512)
    parser.add_argument("--num-batches", type=int, default=600)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    silence()
    tasks = [Task(num_rows, args.batch_size, args.num_batches) for num_rows in args.rows]
    found = {task.num_rows: measure(task, args.rounds) for task in tasks}
    name = f"hogwild_cpu_{args.batch_size}"
    publish(args.output and args.output / f"{name}.md", as_page(found, args))
    if args.output:
        (args.output / f"{name}.json").write_text(
            json.dumps(found, indent=1) + "\n", encoding="utf-8"
        )


if __name__ == "__main__":
    main()
