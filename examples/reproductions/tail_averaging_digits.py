"""Is the average of the last weights better than the last weights, and than a learning rate that falls?

A small network on handwritten digits with a quarter of the labels wrong, which keep every step noisy. At each of
several constant learning rates one training gives the last weights and three averages of the same run. Control: the
same rate falling linearly to zero.

    python examples/reproductions/tail_averaging_digits.py
"""

from __future__ import annotations

import json
import math
import warnings
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from statistics import fmean, stdev
from typing import TYPE_CHECKING

import torch
from _shared import arguments, save_table
from lightning.pytorch import LightningModule, Trainer, seed_everything
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from torch.optim.lr_scheduler import LinearLR

from lightning_sgd import DigitsClassifier, DigitsDataModule, TailAveraging

if TYPE_CHECKING:
    from collections.abc import Callable

LRS = (0.002, 0.01, 0.03, 0.1, 0.2)
NUM_EPOCHS, NUM_SEEDS = 15, 3
AVERAGES: dict[str, Callable[[], TailAveraging]] = {
    "mean of the second half": TailAveraging,
    "anytime": partial(TailAveraging, kind="anytime", use_for=()),
    "exponential, 0.99": partial(TailAveraging, 0, kind="ema", decay=0.99, use_for=()),
}
LAST, CONTROL = "last weights", "rate falling to zero"


@dataclass(frozen=True)
class Row:
    """One kind of weights at one learning rate.

    Attributes:
        lr: Learning rate of the first step.
        weights: Which weights.
        losses: On the validation set, by seed.
        accuracies: On the test set, by seed.
    """

    lr: float
    weights: str
    losses: list[float]
    accuracies: list[float]


class Classifier(DigitsClassifier):
    """Trains at a constant rate, or at one that falls to zero.

    Args:
        lr: Learning rate of the first step.
        falls: Whether it falls.
        num_steps: Length of the training.
    """

    def __init__(self, lr: float, falls: bool, num_steps: int) -> None:
        super().__init__(hidden_sizes=[64])
        self.lr, self.falls, self.num_steps = lr, falls, num_steps

    def configure_optimizers(self) -> tuple[list[torch.optim.Optimizer], list[dict[str, object]]]:  # type: ignore[override]  # one of its forms
        """Train by SGD with momentum."""
        optimizer = torch.optim.SGD(self.parameters(), self.lr, momentum=0.9)
        end = 0.0 if self.falls else 1.0
        schedule = LinearLR(optimizer, 1.0, end, self.num_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def evaluate(module: LightningModule, data: DigitsDataModule) -> tuple[float, float]:
    """Return the loss on the validation set and the accuracy on the test set."""
    trainer = quiet_trainer(1)
    (validated,) = trainer.validate(module, datamodule=data, verbose=False)
    (tested,) = trainer.test(module, datamodule=data, verbose=False)
    return validated["val/loss"], tested["test/accuracy"]


def quiet_trainer(num_epochs: int, callbacks: Sequence[TailAveraging] = ()) -> Trainer:
    """Make a trainer without logs, files and validation."""
    return Trainer(
        accelerator="cpu",
        max_epochs=num_epochs,
        callbacks=list(callbacks),
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        check_val_every_n_epoch=num_epochs + 1,
    )


def train(lr: float, seed: int, num_epochs: int) -> dict[str, tuple[float, float]]:
    """Train at a constant rate and at one that falls, and evaluate all weights."""
    data = DigitsDataModule(batch_size=16, seed=seed, label_noise=0.25)
    num_steps = num_epochs * math.ceil(1000 / 16)
    found = {}
    for name in (LAST, CONTROL):
        seed_everything(seed, verbose=False)
        module = Classifier(lr, name == CONTROL, num_steps)
        averages = {key: make() for key, make in AVERAGES.items()} if name == LAST else {}
        quiet_trainer(num_epochs, list(averages.values())).fit(module, datamodule=data)
        found[name] = evaluate(module, data)
        for key, callback in averages.items():
            with callback.in_place(module):
                found[key] = evaluate(module, data)
    return found


def run(lrs: Sequence[float], num_epochs: int, num_seeds: int) -> list[Row]:
    """Train at every learning rate with every seed."""
    rows = []
    for lr in lrs:
        runs = [train(lr, seed, num_epochs) for seed in range(num_seeds)]
        for name in (LAST, *AVERAGES, CONTROL):
            losses, accuracies = zip(*(found[name] for found in runs), strict=True)
            rows.append(Row(lr, name, list(losses), list(accuracies)))
    return rows


def as_table(rows: Sequence[Row], what: str, scale: float, digits: int) -> Table:
    """Make one line for each learning rate, with standard errors."""
    table = Table(box=SIMPLE_HEAD, padding=0)
    for header in ("lr", LAST, *AVERAGES, CONTROL):
        table.add_column(header, justify="right", no_wrap=True)
    for lr in dict.fromkeys(row.lr for row in rows):
        values = [[scale * x for x in getattr(row, what)] for row in rows if row.lr == lr]
        table.add_row(f"{lr:g}", *(_with_error(each, digits) for each in values))
    return table


def _with_error(values: Sequence[float], digits: int) -> str:
    error = stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0
    return f"{fmean(values):.{digits}f} ± {error:.{digits}f}"


def main() -> None:
    """Train, print the table, keep the numbers."""
    options = arguments(
        "Compare weight averaging with the last iterate.",
        "tail_averaging_digits",
        quick="one learning rate, one seed, two epochs",
        seeds=NUM_SEEDS,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    warnings.filterwarnings("ignore", ".*does not have many workers")
    rows = run((0.03,), 2, 1) if options.quick else run(LRS, NUM_EPOCHS, options.seeds)
    options.output.mkdir(parents=True, exist_ok=True)
    stem = options.output / "tail_averaging_digits"
    stem.with_suffix(".json").write_text(
        json.dumps([asdict(row) for row in rows], indent=1) + "\n", encoding="utf-8"
    )
    tables = {"accuracies": ("", 100.0, 1), "losses": ("_loss", 1.0, 3)}
    for what, (suffix, scale, digits) in tables.items():
        table = as_table(rows, what, scale, digits)
        Console(width=140).print(table)
        save_table(options.output / f"{stem.name}{suffix}.md", table, width=140)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
