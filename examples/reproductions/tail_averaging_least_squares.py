"""Do tail averages, growing batches and one average over ranks have the risk that the theory computes?

Gaussian least squares, where the expected excess risk is known exactly at every step. Lightning trains a hundred
problems at once, each with samples of its own, by plain SGD at half of the largest step size: with TailAveraging at
several batch sizes, with BatchSizeDoubling, and with LocalSGDStrategy, whose ranks average their tails once. Control:
the last weights of the same trainings.

    python examples/reproductions/tail_averaging_least_squares.py
"""

from __future__ import annotations

import json
import math
import warnings
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import groupby

import torch
from _shared import arguments, save_table
from lightning.pytorch import Callback, LightningModule, Trainer
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    BatchSizeDoubling,
    LeastSquaresConstants,
    LocalSGDStrategy,
    TailAveraging,
    critical_batch_size,
    max_learning_rate,
)
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.functional.step_size.batch_doubling import doubling_plan
from lightning_sgd.functional.step_size.least_squares import constants_of_moments
from lightning_sgd.functional.step_size.tail_averaging import ExactRisk, exact_risk_gaussian

SPECTRUM = 1 / torch.arange(1.0, 51.0, dtype=torch.float64)
FOUR = torch.tensor([1.0, 0.8, 0.65, 0.5], dtype=torch.float64)
NOISE = 0.01
NUM_PROBLEMS, NUM_SAMPLES = 100, 10_000


@dataclass(frozen=True)
class Row:
    """One training.

    Attributes:
        name: What is trained.
        steps: Optimizer steps, one after the other.
        exact: Expected excess risk of the average.
        trained: Mean over the problems.
        error: Standard error of that.
        exact_last: Expected excess risk of the last weights.
        trained_last: Mean over the problems; NaN where ranks have different ones.
        error_last: Standard error of that.
    """

    name: str
    steps: int
    exact: float
    trained: float
    error: float
    exact_last: float = math.nan
    trained_last: float = math.nan
    error_last: float = math.nan


class LeastSquares(LightningModule):
    """Many problems at once: each row of the weights is trained on fresh samples of its own.

    Args:
        h: Variances of the features.
        batch_size: Samples of each problem in a batch.
        lr: Step size.
    """

    def __init__(self, h: Tensor, batch_size: int, lr: float) -> None:
        super().__init__()
        self.w = torch.nn.Parameter(torch.ones(NUM_PROBLEMS, len(h), dtype=h.dtype))
        self.h, self.batch_size, self.lr = h, batch_size, lr

    def on_train_start(self) -> None:
        """Draw other samples on each rank."""
        # Not in the constructor: torch cannot send a generator to a spawned process.
        self.generator = torch.Generator().manual_seed(self.global_rank)

    def training_step(self, batch: object) -> Tensor:  # noqa: ARG002  # the samples are drawn here
        """Add up the losses, so that each problem gets its own gradient."""
        shape = NUM_PROBLEMS, self.batch_size, len(self.h)
        x = torch.randn(shape, generator=self.generator, dtype=self.h.dtype) * self.h.sqrt()
        noise = torch.randn(shape[:2], generator=self.generator, dtype=self.h.dtype)
        residual = (x @ self.w[..., None]).squeeze(-1) - math.sqrt(NOISE) * noise
        return residual.square().sum() / (2 * self.batch_size)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Train by plain SGD."""
        return torch.optim.SGD(self.parameters(), lr=self.lr)

    @torch.no_grad()
    def risk(self) -> tuple[float, float]:
        """Return the excess risk, mean over the problems, and its standard error."""
        risks = self.w.square() @ self.h / 2
        return float(risks.mean()), float(risks.std()) / math.sqrt(len(risks))


class BatchCounts(Callback):
    """Writes down to which step each batch belongs."""

    def __init__(self) -> None:
        self.steps: list[int] = []

    def on_train_batch_start(self, trainer: Trainer, *_: object) -> None:
        """Write down the number of steps before this batch."""
        self.steps.append(trainer.global_step)


def constants_of(h: Tensor) -> LeastSquaresConstants:
    """Return the constants of Gaussian features with these variances."""
    full = torch.diag(h)
    return constants_of_moments(full, h.sum() * full + 2 * full @ full, NOISE * full)


def fit(
    module: LeastSquares, num_steps: int, num_batches: int, *callbacks: Callback, **settings: object
) -> None:
    """Train without logs and files."""
    quiet = {
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "accelerator": "cpu",
        "max_epochs": 1,
    }
    data = TensorDataset(torch.zeros(num_batches * module.batch_size))
    trainer = Trainer(max_steps=num_steps, callbacks=list(callbacks), **{**quiet, **settings})  # type: ignore[arg-type]  # checked by Lightning
    trainer.fit(module, DataLoader(data, module.batch_size))


def chained_risk(
    h: Tensor, sizes: Sequence[int], lrs: Sequence[float], tail_start: int
) -> ExactRisk:
    """Compute the exact risk where the batch size changes before the tail."""
    phi, done, risk = torch.ones_like(h), 0, None
    for (size, lr), steps in groupby(zip(sizes, lrs, strict=True)):
        num = len(list(steps))
        tail = max(0, min(tail_start - done, num - 1))
        risk = exact_risk_gaussian(
            h, NOISE * h, phi, lr=lr, batch_size=size, num_steps=num, tail_start=tail
        )
        phi, done = risk.covariance, done + num
    assert risk is not None
    return risk


def constant(batch_size: int) -> Row:
    """Average the second half of a training at one batch size."""
    lr = max_learning_rate(constants_of(SPECTRUM), batch_size) / 2
    steps = NUM_SAMPLES // batch_size
    module = LeastSquares(SPECTRUM, batch_size, lr)
    callback = TailAveraging(0.5, keep_average=False)  # to compare it with the last weights
    fit(module, steps, steps, callback)
    exact = chained_risk(SPECTRUM, [batch_size] * steps, [lr] * steps, steps // 2)
    with callback.in_place(module):
        average = module.risk()
    name = f"batches of {batch_size}"
    return Row(name, steps, exact.average, *average, exact.last, *module.risk())


def doubling() -> Row:
    """Double the batch size by the plan for 26,112 samples, and average the end of the last phase."""
    constants = constants_of(FOUR)
    plan = doubling_plan(constants, 26_112)
    first, last = plan[0], plan[-1]
    steps = last.start + last.num_steps
    critical = critical_batch_size(constants)
    growth = BatchSizeDoubling(
        plan={phase.start: phase.batch_size for phase in plan},
        lr="scale",
        critical_batch_size=critical,
    )
    module, counts = LeastSquares(FOUR, first.batch_size, first.lr), BatchCounts()
    callback = TailAveraging(last.average_from or 0, keep_average=False)
    num_batches = sum(phase.num_steps * phase.batch_size for phase in plan) // first.batch_size
    fit(module, steps, num_batches, growth, callback, counts)
    sizes = [first.batch_size * count for count in Counter(counts.steps).values()]
    lrs = [max_learning_rate(constants, size) / 2 for size in sizes]
    exact = chained_risk(FOUR, sizes, lrs, last.average_from or 0)
    with callback.in_place(module):
        average = module.risk()
    name = f"batches of {sizes[0]}, doubled up to {sizes[-1]}"
    return Row(name, steps, exact.average, *average, exact.last, *module.risk())


def one_shot(num_ranks: int, steps: int) -> Row:
    """Average the tails of ranks that train alone."""
    lr = max_learning_rate(constants_of(SPECTRUM), 8) / 2
    module = LeastSquares(SPECTRUM, 8, lr)
    strategy = LocalSGDStrategy(period=None, average="tail", start_method=START_METHOD)
    fit(module, steps, steps * num_ranks, strategy=strategy, devices=num_ranks)
    settings = {"num_steps": steps, "tail_start": steps // 2, "num_ranks": num_ranks}
    start = torch.ones_like(SPECTRUM)
    exact = exact_risk_gaussian(SPECTRUM, NOISE * SPECTRUM, start, lr=lr, batch_size=8, **settings)
    return Row(
        f"batches of 8, {num_ranks} ranks, averaged once", steps, exact.average, *module.risk()
    )


def as_table(rows: Sequence[Row]) -> Table:
    """Make one line each."""
    table = Table(box=SIMPLE_HEAD, padding=0)
    table.add_column("run", no_wrap=True)
    for header in ("steps", "average: exact", "trained", "last iterate: exact", "trained"):
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        table.add_row(
            row.name,
            str(row.steps),
            f"{row.exact:.3e}",
            f"{row.trained:.3e} ± {row.error:.0e}",
            "–" if math.isnan(row.exact_last) else f"{row.exact_last:.3e}",
            "–" if math.isnan(row.exact_last) else f"{row.trained_last:.3e} ± {row.error_last:.0e}",
        )
    return table


def main() -> None:
    """Train, print the table, keep the numbers."""
    options = arguments(
        "Measured vs. theoretical risk.", "tail_averaging_least_squares", quick="one batch size"
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    warnings.filterwarnings("ignore", ".*does not have many workers")
    rows = [constant(size) for size in ((50,) if options.quick else (1, 8, 50))]
    if not options.quick:
        rows += [doubling(), one_shot(num_ranks=4, steps=500)]
    Console(width=140).print(as_table(rows))
    options.output.mkdir(parents=True, exist_ok=True)
    stem = options.output / "tail_averaging_least_squares"
    stem.with_suffix(".json").write_text(
        json.dumps([asdict(row) for row in rows], indent=1) + "\n", encoding="utf-8"
    )
    save_table(stem.with_suffix(".md"), as_table(rows), width=140)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
