"""SignProx on phase retrieval with total variation, beside the same method at full precision.

An image x is recovered from the intensities y = |Hx|² of complex Gaussian measurements, which is nonconvex. Anisotropic
total variation is the mean of four components with closed-form proximal operators, of which each step samples one.

    python examples/reproductions/signprox_phase_retrieval.py
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from statistics import fmean, stdev
from typing import TypeAlias

import torch
from _shared import arguments, save_table
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor

from lightning_sgd import SignProx

SIZE, NUM_MEASUREMENTS, NUM_STEPS, STRENGTH = 24, 576, 2000, 0.01
SCHEDULES = ("constant", "linear decay")


def prox_pairs(x: Tensor, threshold: float, *, dim: int, offset: int) -> Tensor:
    """Apply the proximal operator of 4 Σ|a − b| over disjoint pairs of neighbors along a dimension."""
    moved = x.movedim(dim, 0).clone()
    a, b = moved[offset:-1:2], moved[offset + 1 :: 2]
    pull = ((a - b) / 2).clamp(-4 * threshold, 4 * threshold)
    a -= pull
    b += pull
    return moved.movedim(0, dim)


OPERATORS = [partial(prox_pairs, dim=dim, offset=offset) for dim in (0, 1) for offset in (0, 1)]


def total_variation(x: Tensor) -> Tensor:
    """Compute the mean of the four components."""
    return x.diff(dim=0).abs().sum() + x.diff(dim=1).abs().sum()


class Problem:
    """Five random rectangles, and their measurements without noise."""

    def __init__(self, seed: int) -> None:
        generator = torch.Generator().manual_seed(seed)
        self.image = torch.zeros(SIZE, SIZE)
        for _ in range(5):
            top, left = torch.randint(SIZE // 2, (2,), generator=generator).tolist()
            height, width = torch.randint(4, SIZE // 2, (2,), generator=generator).tolist()
            self.image[top : top + height, left : left + width] += torch.rand(
                (), generator=generator
            )
        self.image /= self.image.square().mean().sqrt()
        # Real and imaginary parts, scaled so that intensities are about 1.
        self.matrix = torch.randn(2, NUM_MEASUREMENTS, SIZE**2, generator=generator) / (
            2**0.5 * SIZE
        )
        self.measured = self.intensities(self.image)

    def intensities(self, x: Tensor) -> Tensor:
        """Compute |Hx|²."""
        return (self.matrix @ x.flatten()).square().sum(dim=0)

    def loss(self, x: Tensor) -> Tensor:
        """Compute the data term."""
        return (self.intensities(x) - self.measured).square().sum() / 4


Step: TypeAlias = Callable[[int, float], None]
"""Takes the step of a number, from 1, with a learning rate; the data term's gradient is in ``grad``."""


def full_precision(x: Tensor) -> Step:
    """Move to the sampled proximal point itself, with the draws of ``SignProx``."""

    def step(number: int, lr: float) -> None:
        assert x.grad is not None
        (prox,) = random.Random(number).choices(OPERATORS)
        x.data = prox(x.data - lr * x.grad, lr * STRENGTH)

    return step


def signs(x: Tensor, *, penalty: str, num_sampled: int = 1) -> Step:
    """Take steps of ``SignProx``; total variation enters as ``proximal`` operators, a ``subgradient`` or ``not``."""
    if penalty == "proximal":
        optimizer = SignProx(
            [x], 1.0, OPERATORS, STRENGTH, num_sampled=num_sampled, clamp_at_zero=False
        )
    else:
        optimizer = SignProx([x], 1.0, strength=0.0)

    def step(_: int, lr: float) -> None:
        if penalty == "subgradient":
            torch.autograd.backward(STRENGTH * total_variation(x))
        optimizer.param_groups[0]["lr"] = lr
        optimizer.step()

    return step


METHODS: dict[str, Callable[[Tensor], Step]] = {
    "full precision": full_precision,
    "SignProx": partial(signs, penalty="proximal"),
    "SignProx, 8 operators per step": partial(signs, penalty="proximal", num_sampled=8),
    "sign of the subgradient": partial(signs, penalty="subgradient"),
    "signSGD without the penalty": partial(signs, penalty="not"),
}


def grid(method: str) -> tuple[float, ...]:
    """Return the learning rates that are tried; a sign has the magnitude 1, and a gradient less."""
    return (
        (0.01, 0.03, 0.1, 0.3, 1.0)
        if method == "full precision"
        else (0.001, 0.003, 0.01, 0.03, 0.1)
    )


@dataclass(frozen=True)
class Run:
    """The end of one run: data term plus penalty, and the signal-to-noise ratio of the image in dB."""

    method: str
    schedule: str
    lr: float
    seed: int
    objective: float
    snr: float


def train(method: str, schedule: str, lr: float, seed: int) -> Run:
    """Start from a constant image; a run that diverges has an infinite objective."""
    problem, x = Problem(seed), torch.nn.Parameter(torch.full((SIZE, SIZE), 0.5))
    step = METHODS[method](x)
    for done in range(NUM_STEPS):
        x.grad = torch.autograd.grad(problem.loss(x), x)[0]
        step(done + 1, lr if schedule == "constant" else lr * (1 - done / NUM_STEPS))
    found = x.detach()
    objective = (problem.loss(found) + STRENGTH * total_variation(found)).nan_to_num(
        torch.inf, torch.inf
    )
    # Intensities do not tell x from −x.
    error = torch.minimum(found.dist(problem.image), found.dist(-problem.image))
    snr = 20 * (problem.image.norm() / error).log10()
    return Run(method, schedule, lr, seed, float(objective), float(snr))


def as_table(runs: Sequence[Run]) -> Table:
    """Make a row per schedule and method, at the learning rate with the lowest mean objective."""
    table = Table("schedule", "method", "learning rate", "objective", "SNR, dB")
    for key in dict.fromkeys((run.schedule, run.method) for run in runs):
        own = [run for run in runs if (run.schedule, run.method) == key]
        by_lr = [[run for run in own if run.lr == first.lr] for first in own]
        best = min(by_lr, key=lambda same: fmean(run.objective for run in same))
        cells = (_spread([run.objective for run in best], 3), _spread([run.snr for run in best], 1))
        table.add_row(*key, f"{best[0].lr:g}", *cells)
    return table


def _spread(values: Sequence[float], digits: int) -> str:
    return f"{fmean(values):.{digits}f}" + (f" ± {stdev(values):.{digits}f}" if values[1:] else "")


def main() -> None:
    """Train, print the table and keep the numbers."""
    options = arguments(
        "SignProx on phase retrieval with total variation.",
        "signprox_phase_retrieval",
        quick="one learning rate, schedule and seed",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    tasks = [
        (method, schedule, lr, seed)
        for schedule, method, seed in product(SCHEDULES, METHODS, range(options.seeds))
        for lr in grid(method)
    ]
    if options.quick:
        tasks = [(method, "linear decay", grid(method)[2], 0) for method in METHODS]
    runs = [train(*task) for task in track(tasks, transient=True)]
    options.output.mkdir(parents=True, exist_ok=True)
    Console(width=100).print(as_table(runs))
    save_table(options.output / "signprox_phase_retrieval.md", as_table(runs))
    numbers = ",\n".join(json.dumps(asdict(run)) for run in runs)
    numbers = re.sub("-?Infinity|NaN", "null", numbers)  # of runs that diverged, and not valid JSON
    (options.output / "signprox_phase_retrieval.json").write_text(
        f"[{numbers}]\n", encoding="utf-8"
    )
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
