"""mL-BFGS on handwritten digits: with averages and without, beside SGD and Adam, over one grid of step sizes.

A pair after every 20 steps. A further control has the directions of mL-BFGS, and the length of the gradient.

    python examples/reproductions/ml_bfgs_digits.py
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import product
from statistics import median

import torch
from _shared import arguments, save_table, split_digits
from ml_bfgs_softmax import Make, ml_bfgs
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import CosineAnnealingLR

EPOCHS, BATCH_SIZE, DECAY = 15, 64, 2e-4
STEP_SIZES = (0.003, 0.01, 0.03, 0.1, 0.3, 1.0)
METHODS: dict[str, Make] = {
    "SGD, momentum 0.9": lambda params, lr: SGD(params, lr, momentum=0.9, weight_decay=DECAY),
    "mL-BFGS": ml_bfgs(weight_decay=DECAY),
    "mL-BFGS without averages": ml_bfgs(weight_decay=DECAY, beta=0.0),
    "mL-BFGS, length of the gradient": ml_bfgs(weight_decay=DECAY, direction_norm="graft"),
    "Adam": lambda params, lr: Adam(params, lr, weight_decay=DECAY),
}


@dataclass(frozen=True)
class Run:
    """Training loss and test accuracy after one training; a loss that is not a number is written as infinite."""

    method: str
    lr: float
    seed: int
    loss: float
    accuracy: float


def train(method: str, lr: float, seed: int) -> Run:
    """Train a network with one hidden layer, with complete batches and a step size that falls to zero."""
    (x, y), (test_x, test_y) = split_digits()
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = METHODS[method](list(net.parameters()), lr)
    schedule = CosineAnnealingLR(optimizer, EPOCHS * (len(x) // BATCH_SIZE))
    for _ in range(EPOCHS):
        for batch in torch.randperm(len(x)).split(BATCH_SIZE)[:-1]:
            optimizer.zero_grad()
            cross_entropy(net(x[batch]), y[batch]).backward()
            optimizer.step()
            schedule.step()
    with torch.no_grad():
        loss = cross_entropy(net(x), y).nan_to_num(nan=torch.inf, posinf=torch.inf)
        accuracy = (net(test_x).argmax(dim=1) == test_y).double().mean()
    return Run(method, lr, seed, float(loss), float(accuracy))


def at(runs: Sequence[Run], method: str, lr: float) -> list[Run]:
    """Return the runs of one setting, the lowest loss first."""
    own = [run for run in runs if (run.method, run.lr) == (method, lr)]
    return sorted(own, key=lambda run: run.loss)


def best(runs: Sequence[Run], method: str) -> list[Run]:
    """Return the runs of a method at the step size with the lowest median loss."""
    lrs = dict.fromkeys(run.lr for run in runs if run.method == method)
    settings = [at(runs, method, lr) for lr in lrs]
    return min(settings, key=lambda own: median(run.loss for run in own))


def as_table(runs: Sequence[Run]) -> Table:
    """Make one row for each method: losses by step size, and the accuracy where the loss is lowest."""
    table = Table(title="Training loss, median and largest over the seeds", title_justify="left")
    table.add_column("method", no_wrap=True)
    found = sorted({run.lr for run in runs})
    for header in (*(f"{lr:g}" for lr in found), "test %"):
        table.add_column(header, justify="right", no_wrap=True)
    for method in METHODS:
        cells = []
        for lr in found:
            losses = [run.loss for run in at(runs, method, lr)]
            cells.append(f"{median(losses):.2g} ({losses[-1]:.2g})")
        accuracy = median(run.accuracy for run in best(runs, method))
        table.add_row(method, *cells, f"{100 * accuracy:.1f}")
    return table


def main() -> None:
    """Train, print the table and keep the numbers."""
    options = arguments(
        "mL-BFGS vs. baselines on handwritten digits.",
        "ml_bfgs_digits",
        quick="one learning rate and one seed",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    step_sizes, num_seeds = ((0.03,), 1) if options.quick else (STEP_SIZES, options.seeds)
    tasks = list(product(METHODS, step_sizes, range(num_seeds)))
    runs = [train(*task) for task in track(tasks, transient=True)]
    table = as_table(runs)
    Console(width=140).print(table)
    options.output.mkdir(parents=True, exist_ok=True)
    numbers = json.dumps([asdict(run) for run in runs])
    (options.output / "ml_bfgs_digits.json").write_text(numbers + "\n", encoding="utf-8")
    table.title = None
    save_table(options.output / "ml_bfgs_digits.md", table, 140)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
