"""Do growing batches save steps, and at what price?

A small network on handwritten digits, always 15 epochs: batches of 8 samples that double every three epochs, beside
batches of 8 throughout and batches of 128 from the beginning, each at several learning rates. Control: batches of 8
whose learning rate halves where the others double.

    python examples/reproductions/batch_size_doubling_digits.py
"""

from __future__ import annotations

import json
import math
import warnings
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import fmean, stdev

import torch
from _shared import arguments, save_table
from lightning.pytorch import Callback, Trainer, seed_everything
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import StepLR

from lightning_sgd import BatchSizeDoubling, DigitsClassifier, DigitsDataModule

LRS, SIZE, PHASE, NUM_PHASES, NUM_SEEDS = (0.03, 0.1, 0.3), 8, 3, 5, 3
LARGE_LRS = (0.3, 1.0, 3.0)
LARGEST = SIZE * 2 ** (NUM_PHASES - 1)
CONSTANT, HALVED = f"{SIZE} throughout", f"{SIZE}, rate halved"
DOUBLED, LARGE = f"{SIZE} to {LARGEST}", f"{LARGEST} throughout"


@dataclass(frozen=True)
class Row:
    """One way to train at one learning rate.

    Attributes:
        method: Which batch sizes.
        lr: Learning rate of the first step.
        steps: Optimizer steps, one after the other.
        losses: On the training set at the end, by seed.
        accuracies: On the test set, by seed.
    """

    method: str
    lr: float
    steps: int
    losses: list[float]
    accuracies: list[float]


class Classifier(DigitsClassifier):
    """Trains by SGD, at a rate that may be halved with every phase.

    Args:
        lr: Learning rate of the first step.
        is_halved: Whether it is halved.
    """

    def __init__(self, lr: float, is_halved: bool) -> None:
        super().__init__(hidden_sizes=[64])
        self.lr, self.is_halved = lr, is_halved

    def configure_optimizers(self) -> tuple[list[torch.optim.Optimizer], list[StepLR]]:
        """Train by plain SGD."""
        optimizer = torch.optim.SGD(self.parameters(), self.lr)
        return [optimizer], [StepLR(optimizer, PHASE, gamma=0.5 if self.is_halved else 1.0)]


def train(method: str, lr: float, seed: int, num_epochs: int) -> tuple[int, float, float]:
    """Return the number of steps, the loss on the training set and the accuracy on the test set."""
    seed_everything(seed, verbose=False)
    plans: dict[str, list[Callback]] = {
        DOUBLED: [BatchSizeDoubling(every_n_epochs=PHASE)],
        LARGE: [BatchSizeDoubling(plan={0: LARGEST})],
    }
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=num_epochs,
        callbacks=plans.get(method, []),
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        limit_val_batches=0,
    )
    module, data = Classifier(lr, method == HALVED), DigitsDataModule(batch_size=SIZE, seed=seed)
    trainer.fit(module, datamodule=data)
    with torch.no_grad():
        loss = cross_entropy(module(data.train_set.images), data.train_set.labels)
        data.setup("test")
        hits = module(data.test_set.images).argmax(dim=-1) == data.test_set.labels
    return trainer.global_step, float(loss), float(hits.float().mean())


def run(num_lrs: int, num_epochs: int, num_seeds: int) -> list[Row]:
    """Train in every way at every learning rate with every seed."""
    rows = []
    for method in (CONSTANT, HALVED, DOUBLED, LARGE):
        # Ten times larger for the large batches, which bear that.
        for lr in (LARGE_LRS if method == LARGE else LRS)[:num_lrs]:
            runs = [train(method, lr, seed, num_epochs) for seed in range(num_seeds)]
            steps, losses, accuracies = zip(*runs, strict=True)
            rows.append(Row(method, lr, steps[0], list(losses), list(accuracies)))
    return rows


def as_table(rows: Sequence[Row]) -> Table:
    """Make one line each, with standard errors."""
    table = Table(box=SIMPLE_HEAD, padding=0)
    table.add_column("batch size", no_wrap=True)
    for header in ("learning rate", "steps", "training loss", "test accuracy %"):
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        accuracies = [100 * accuracy for accuracy in row.accuracies]
        cells = _with_error(row.losses, 4), _with_error(accuracies, 1)
        table.add_row(row.method, f"{row.lr:g}", str(row.steps), *cells)
    return table


def _with_error(values: Sequence[float], digits: int) -> str:
    error = stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0
    return f"{fmean(values):.{digits}f} ± {error:.{digits}f}"


def main() -> None:
    """Train, print the table, keep the numbers."""
    options = arguments(
        "Compare batch size doubling with constant batch sizes.",
        "batch_size_doubling_digits",
        quick="one learning rate, one seed, four epochs",
        seeds=NUM_SEEDS,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    warnings.filterwarnings("ignore", ".*does not have many workers")
    choice = (1, 4, 1) if options.quick else (len(LRS), PHASE * NUM_PHASES, options.seeds)
    rows = run(*choice)
    Console(width=120).print(as_table(rows))
    options.output.mkdir(parents=True, exist_ok=True)
    stem = options.output / "batch_size_doubling_digits"
    stem.with_suffix(".json").write_text(
        json.dumps([asdict(row) for row in rows], indent=1) + "\n", encoding="utf-8"
    )
    save_table(stem.with_suffix(".md"), as_table(rows))
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
