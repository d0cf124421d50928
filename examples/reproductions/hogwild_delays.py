"""Hogwild! as the paper tries it: lock-free updates simulated in one process, with delays and filters of any size.

Sparse logistic regression, 2000 samples with 10 of 100 features each. Every update reads parameters that miss half of
the entries of the last τ updates, and writes a share v of its gradient. All runs write as many numbers.

    python examples/reproductions/hogwild_delays.py
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cache
from statistics import mean

import torch
from _shared import arguments, save_table
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor
from torch.nn.functional import logsigmoid

from lightning_sgd.functional.distributed.hogwild import hogwild_simulate
from lightning_sgd.functional.step_size.diminishing import diminishing_steps

NUM_SAMPLES, NUM_FEATURES, NUM_NONZERO = 2000, 100, 10
PENALTY = 1 / NUM_SAMPLES
EPOCHS = (2, 6, 12)
"""Numbers of epochs after which the loss is computed, for v = 1; 1/v times as many for smaller v."""
DELAYS = (0, 1, 10, 100)
SHARES = (0.5, 0.25)
SEEDS = 3


class SparseLogistic:
    """Sparse rows of norm one, and the penalty applied to the support of each sample alone.

    A feature that few samples have gets a larger part of its penalty from each: gradients stay sparse and unbiased.
    """

    def __init__(self) -> None:
        generator = torch.Generator().manual_seed(0)
        order = torch.rand(NUM_SAMPLES, NUM_FEATURES, generator=generator).argsort(dim=1)
        support = order < NUM_NONZERO
        x = torch.randn(support.shape, generator=generator, dtype=torch.float64) * support
        x /= x.norm(dim=1, keepdim=True)
        hidden = torch.randn(NUM_FEATURES, generator=generator, dtype=torch.float64)
        noise = torch.randn(NUM_SAMPLES, generator=generator, dtype=torch.float64)
        self.rows = x * (x @ hidden + 0.5 * noise).sign()[:, None]
        self.penalties = PENALTY * support * NUM_SAMPLES / support.sum(dim=0)
        self.smoothness = 0.25 + float(self.penalties.max())
        self.smallest = self._minimum()

    def gradient(self, w: Tensor, index: int) -> Tensor:
        """Return the gradient of one sample, which has the support of its row."""
        row = self.rows[index]
        return self.penalties[index] * w - torch.sigmoid(-(row @ w)) * row

    def loss(self, w: Tensor) -> float:
        """Return the objective over all samples."""
        return float(-logsigmoid(self.rows @ w).mean() + PENALTY / 2 * w @ w)

    def _minimum(self) -> float:
        w = torch.zeros(NUM_FEATURES, dtype=torch.float64)
        identity = torch.eye(NUM_FEATURES, dtype=torch.float64)
        for _ in range(30):
            p = torch.sigmoid(-(self.rows @ w))
            hessian = (self.rows.T * (p * (1 - p))) @ self.rows / NUM_SAMPLES + PENALTY * identity
            w -= torch.linalg.solve(hessian, PENALTY * w - p @ self.rows / NUM_SAMPLES)
        return self.loss(w)


@cache
def problem() -> SparseLogistic:
    """Make the data, and find the minimum, once."""
    return SparseLogistic()


@dataclass(frozen=True)
class Row:
    """What came of one delay and filter.

    Attributes:
        delay: Number of last updates of which a read misses entries [τ].
        share: Part of each gradient that is written [v].
        errors: For each seed the distance of the loss from its minimum, after ``EPOCHS``.
    """

    delay: int
    share: float
    errors: list[list[float]]


def simulate(delay: int, share: float, seed: int, epochs: Sequence[int]) -> list[float]:
    """Return the distance of the loss from its minimum after some epochs."""
    data = problem()
    steps = diminishing_steps(
        PENALTY,
        data.smoothness,
        theorem="hogwild",
        max_delay=delay,
        num_filters=round(1 / share),
        num_processes=1,
    )
    times = [round(epoch / share) * NUM_SAMPLES for epoch in epochs]
    # Two generators: a shorter run is the beginning of a longer one.
    order, others = (torch.Generator().manual_seed(2 * seed + k) for k in range(2))
    chosen = torch.randint(NUM_SAMPLES, (max(times),), generator=order).tolist()
    iterates = hogwild_simulate(
        lambda w, t: data.gradient(w, chosen[t]),
        torch.zeros(NUM_FEATURES, dtype=torch.float64),
        max(times),
        steps.at,
        max_delay=delay,
        update_filter=None if share == 1 else share,
        generator=others,
    )
    return [data.loss(w) - data.smallest for t, w in enumerate(iterates, start=1) if t in times]


def measure(seeds: int, epochs: Sequence[int]) -> list[Row]:
    """Simulate every delay, then every filter."""
    cases = [*((delay, 1.0) for delay in DELAYS), *((10, share) for share in SHARES)]
    return [
        Row(delay, share, [simulate(delay, share, seed, epochs) for seed in range(seeds)])
        for delay, share in track(cases, transient=True)
    ]


def as_table(rows: Sequence[Row], epochs: Sequence[int]) -> Table:
    """One line per case, with means over the seeds."""
    table = Table(box=SIMPLE_HEAD, padding=0)
    for header in ("τ", "v", *(f"{epoch} epochs" for epoch in epochs)):
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        means = [mean(errors) for errors in zip(*row.errors, strict=True)]
        table.add_row(str(row.delay), f"{row.share:g}", *(f"{error:.2g}" for error in means))
    return table


def main() -> None:
    """Simulate, print, keep."""
    parser = arguments(
        "Simulated lock-free updates.",
        None,
        quick="1 seed, 1 epoch (smoke test)",
        seeds=SEEDS,
    )
    options = parser.parse_args()
    epochs, seeds = ((1,), 1) if options.quick else (EPOCHS, options.seeds)
    rows = measure(seeds, epochs)
    table = as_table(rows, epochs)
    Console(width=120).print(table)
    if options.output:
        options.output.mkdir(parents=True, exist_ok=True)
        save_table(options.output / "hogwild_delays.md", table)
        numbers = json.dumps([asdict(row) for row in rows], indent=1) + "\n"
        (options.output / "hogwild_delays.json").write_text(numbers, encoding="utf-8")


if __name__ == "__main__":
    main()
