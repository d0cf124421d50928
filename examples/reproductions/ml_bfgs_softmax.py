"""mL-BFGS on a badly conditioned softmax regression: with averages and without, beside SGD and Adam.

The digits' features are scaled over two orders of magnitude and then rotated, so that methods which treat each
coordinate alone have no advantage. Every method gets a grid of step sizes.

    python examples/reproductions/ml_bfgs_softmax.py
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from statistics import median
from typing import TypeAlias

import torch
from _shared import Samples, arguments, load_digits, save_table
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.optim import SGD, Adam, Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR

from lightning_sgd import MLBFGS

Make: TypeAlias = Callable[[list[Tensor], float], Optimizer]

STEPS, BATCH_SIZE = 600, 256


def ml_bfgs(**settings: object) -> Make:
    """Make mL-BFGS as in the paper, with a pair after every 20 steps and directions of any length."""
    return partial(_make, settings)


def _make(settings: dict[str, object], params: list[Tensor], lr: float) -> Optimizer:
    return MLBFGS(params, lr, **{"curvature_every_n_steps": 20, "max_norm_ratio": None, **settings})  # type: ignore[arg-type]


METHODS: dict[str, tuple[Make, tuple[float, ...]]] = {
    "SGD, momentum 0.9": (lambda params, lr: SGD(params, lr, momentum=0.9), (1.0, 3.0, 5.0, 10.0)),
    "mL-BFGS": (ml_bfgs(), (0.3, 0.5, 1.0, 1.5)),
    "mL-BFGS without averages": (ml_bfgs(beta=0.0), (0.3, 0.5, 1.0, 1.5)),
    "mL-BFGS, length of the gradient": (ml_bfgs(direction_norm="graft"), (1.0, 3.0, 5.0, 10.0)),
    "mL-BFGS, scale measured": (ml_bfgs(curvature_scale="auto"), (0.03, 0.1, 0.3, 1.0)),
    "Adam": (Adam, (0.1, 0.3, 1.0, 3.0)),
}


@dataclass(frozen=True)
class Run:
    """The loss on all digits after training with one step size, for one seed."""

    method: str
    lr: float
    seed: int
    loss: float


@cache
def problem() -> Samples:
    """Scale and rotate the features."""
    x, y = load_digits()
    generator = torch.Generator().manual_seed(0)
    rotation, _ = torch.linalg.qr(torch.randn(64, 64, generator=generator))
    return x * torch.logspace(-1.5, 0.5, 64) @ rotation, y


def train(method: str, lr: float, seed: int) -> Run:
    """Train with batches drawn with replacement and a learning rate that decays to zero."""
    x, y = problem()
    weights, bias = torch.zeros(64, 10, requires_grad=True), torch.zeros(10, requires_grad=True)
    optimizer = METHODS[method][0]([weights, bias], lr)
    schedule = CosineAnnealingLR(optimizer, STEPS)
    generator = torch.Generator().manual_seed(seed)
    for _ in range(STEPS):
        batch = torch.randint(len(x), (BATCH_SIZE,), generator=generator)
        optimizer.zero_grad()
        cross_entropy(x[batch] @ weights + bias, y[batch]).backward()
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        return Run(method, lr, seed, float(cross_entropy(x @ weights + bias, y)))


def losses(runs: Sequence[Run], method: str, lr: float) -> list[float]:
    """Return the losses of all seeds, sorted."""
    return sorted(run.loss for run in runs if (run.method, run.lr) == (method, lr))


def as_table(runs: Sequence[Run]) -> Table:
    """Make one row for each method, with its step sizes and the median and largest loss of each."""
    table = Table(title="Training loss, median and largest over the seeds", title_justify="left")
    table.add_column("method", no_wrap=True)
    width = max(len(grid) for _, grid in METHODS.values())
    for place in range(width):
        table.add_column(f"lr {place + 1}", justify="right", no_wrap=True)
    for method, (_, grid) in METHODS.items():
        found = {lr: losses(runs, method, lr) for lr in grid if losses(runs, method, lr)}
        best = min(map(median, found.values()), default=None)
        cells = [
            f"{lr:g}: {'[bold]' if median(own) == best else ''}{median(own):.3f}"
            f"{'[/]' if median(own) == best else ''} ({own[-1]:.3g})"
            for lr, own in found.items()
        ]
        if cells:
            table.add_row(method, *cells)
    return table


def main() -> None:
    """Train, print the table and keep the numbers."""
    options = arguments(
        "mL-BFGS vs. baselines on a badly conditioned softmax regression.",
        "ml_bfgs_softmax",
        quick="one learning rate and one seed each",
        seeds=6,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    tasks = [
        (method, lr, seed)
        for method, (_, grid) in METHODS.items()
        for lr in (grid[:1] if options.quick else grid)
        for seed in range(1 if options.quick else options.seeds)
    ]
    runs = [train(*task) for task in track(tasks, transient=True)]
    table = as_table(runs)
    Console(width=140).print(table)
    options.output.mkdir(parents=True, exist_ok=True)
    numbers = json.dumps([asdict(run) for run in runs])
    (options.output / "ml_bfgs_softmax.json").write_text(numbers + "\n", encoding="utf-8")
    table.title = None
    save_table(options.output / "ml_bfgs_softmax.md", table, 140)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
