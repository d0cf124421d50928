"""Hogwild! with real processes: whether accuracy suffers, and how many updates are lost where all write at once.

A small network learns the digits with one to four processes, all on as many samples; once more in lockstep, where no
update can be lost. Then two processes do nothing but add ones to the same numbers.

    python examples/reproductions/hogwild_processes.py
"""

from __future__ import annotations

import json
import logging
import os
import warnings
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from statistics import mean
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from _shared import arguments, save_table, split_digits
from lightning.pytorch import LightningModule, Trainer, seed_everything
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor, nn
from torch.multiprocessing.spawn import start_processes
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import HogwildStrategy
from lightning_sgd._system.processes import START_METHOD

EPOCHS, SEEDS = 10, 5
SIZES = {8: 200_000, 1000: 200_000, 200_000: 4000}
"""Numbers that are added to, and how often each process adds to them."""


class Classifier(LightningModule):
    """One hidden layer, plain SGD on batches of 8 digits, with steps that fall to a tenth."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss."""
        return cross_entropy(self.net(batch[0]), batch[1])

    def train_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        """Return the samples, which Lightning deals out to the processes."""
        return DataLoader(
            TensorDataset(*split_digits()[0]), batch_size=8, shuffle=True, drop_last=True
        )

    def configure_optimizers(self) -> Any:
        """Return SGD; steps of one size would end in the noise of the last batches."""
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        return {
            "optimizer": optimizer,
            "lr_scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.1 ** (1 / EPOCHS)),
        }

    @torch.no_grad()
    def accuracy(self) -> float:
        """Return the share of test images that are recognised."""
        x, y = split_digits()[1]
        return float((self.net(x).argmax(dim=1) == y).float().mean())


@dataclass(frozen=True)
class Row:
    """What came of one number of processes.

    Attributes:
        num_processes: Processes that train one model.
        lockstep: Whether they write one after the other.
        accuracies: For each seed.
        delay: Updates that a gradient missed, in the mean over the seeds.
        largest: The most that any missed.
    """

    num_processes: int
    lockstep: bool
    accuracies: list[float]
    delay: float
    largest: int


def train(num_processes: int, lockstep: bool, seed: int, epochs: int) -> tuple[float, float, float]:
    """Train once; return the accuracy, and the mean and the largest delay."""
    seed_everything(seed, verbose=False)
    model = Classifier()
    strategy = HogwildStrategy(
        num_processes, start_method=START_METHOD, lockstep=lockstep, timeout=timedelta(minutes=1)
    )
    trainer = Trainer(
        accelerator="cpu",
        strategy=strategy,
        max_epochs=epochs,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        # One value at the end, of all updates.
        log_every_n_steps=epochs * (-(-len(split_digits()[0][1]) // num_processes) // 8),
    )
    trainer.fit(model)
    delays = [float(trainer.callback_metrics.get(f"hogwild/delay_{k}", 0)) for k in ("mean", "max")]
    return model.accuracy(), delays[0], delays[1]


def compare(seeds: int, epochs: int) -> list[Row]:
    """Train with one, two and four processes, and with two in lockstep."""
    rows = []
    for num_processes, lockstep in track([(1, False), (2, False), (4, False), (2, True)]):
        runs = [train(num_processes, lockstep, seed, epochs) for seed in range(seeds)]
        accuracies, means, largest = zip(*runs, strict=True)
        rows.append(Row(num_processes, lockstep, list(accuracies), mean(means), int(max(largest))))
    return rows


def add_ones(_: int, numbers: Tensor, times: int) -> None:
    """Add one to each number, again and again."""
    torch.set_num_threads(1)
    for _ in range(times):
        numbers.add_(1.0)


def kept(size: int, times: int) -> float:
    """Return the share of additions that two processes leave of all that they make."""
    numbers = torch.zeros(size).share_memory_()
    start_processes(add_ones, (numbers, times), nprocs=2, start_method=START_METHOD)
    return float(numbers.mean()) / (2 * times)


def as_table(rows: Sequence[Row]) -> Table:
    """One line per number of processes."""
    table = Table(box=SIMPLE_HEAD, padding=0)
    for header in ("processes", "accuracy", "by seed", "mean delay", "max delay"):
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        name = f"{row.num_processes}{', lockstep' * row.lockstep}"
        seeds = ", ".join(f"{accuracy:.3f}" for accuracy in row.accuracies)
        cells = f"{mean(row.accuracies):.3f}", seeds, f"{row.delay:.2g}", str(row.largest)
        table.add_row(name, *cells)
    return table


def races_table(races: dict[int, float]) -> Table:
    """One line per number of entries."""
    table = Table(box=SIMPLE_HEAD, padding=0)
    for header in ("elements", "updates preserved"):
        table.add_column(header, justify="right", no_wrap=True)
    for size, share in races.items():
        table.add_row(f"{size:,}", f"{100 * share:.2f} %")
    return table


def main() -> None:
    """Train, add, print, keep."""
    parser = arguments(
        "Hogwild! with real processes.",
        None,
        quick="1 seed, 1 epoch (smoke test)",
        seeds=SEEDS,
    )
    options = parser.parse_args()
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    seeds, epochs = (1, 1) if options.quick else (options.seeds, EPOCHS)
    rows = compare(seeds, epochs)
    races = {
        size: kept(size, times // (100 if options.quick else 1)) for size, times in SIZES.items()
    }
    tables = {"hogwild_processes": as_table(rows), "hogwild_races": races_table(races)}
    for name, table in tables.items():
        Console(width=120).print(table)
        if options.output:
            options.output.mkdir(parents=True, exist_ok=True)
            save_table(options.output / f"{name}.md", table)
    if options.output:
        numbers = {"processes": [asdict(row) for row in rows], "races": races}
        text = json.dumps(numbers, indent=1) + "\n"
        (options.output / "hogwild_processes.json").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
