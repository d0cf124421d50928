"""Compare optimizers on the exact teacher-student loss, and time its evaluation.

Every optimizer gets every step size of a grid, and is shown at the one with the lowest loss at the end.

    python -m benchmarks.teacher_student
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from statistics import fmean, median

import torch
from rich.table import Table
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer

from benchmarks._shared import argument_parser, publish
from lightning_sgd import MLBFGS, TRSGD, MaSS, NovoGrad, abs_population_loss, make_teacher
from lightning_sgd.functional.teacher_student.alignment import align
from lightning_sgd.functional.teacher_student.initialization import initial_students

STEP_SIZES = (0.01, 0.05, 0.2)
MAKERS: dict[str, Callable[..., Optimizer]] = {
    "SGD": SGD,
    "SGD, momentum 0.9": partial(SGD, momentum=0.9),
    "Adam": Adam,
    "MaSS": MaSS,
    "NovoGrad": NovoGrad,
    "TRSGD": TRSGD,
    "MLBFGS": MLBFGS,
}


def train(make: Callable[..., Optimizer], lr: float, seed: int, steps: int) -> tuple[float, float]:
    """Train twelve students for three teachers; return the loss and the largest angle."""
    generator = torch.Generator().manual_seed(seed)
    teacher = make_teacher(10, 3, generator=generator)
    weight = nn.Parameter(initial_students(teacher, 12, "near", generator))
    optimizer = make([weight], lr=lr)

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = abs_population_loss(weight, teacher)
        loss.backward()
        return loss

    for _ in range(steps):
        closure()
        optimizer.step()
    loss = abs_population_loss(weight, teacher).item()
    return (loss if math.isfinite(loss) else math.inf), align(weight, teacher).max_angle()


def compare(steps: int, seeds: int) -> Table:
    """Make one row per optimizer, at its best step size; means over the seeds."""
    table = Table("optimizer", "learning rate", "loss", "largest angle")
    for name, make in MAKERS.items():
        rows = []
        for lr in STEP_SIZES:
            losses, angles = zip(*(train(make, lr, s, steps) for s in range(seeds)), strict=True)
            rows.append((fmean(losses), lr, fmean(angles)))
        loss, lr, angle = min(rows)
        table.add_row(name, f"{lr:g}", f"{loss:.2g}", f"{angle:.3f}")
    return table


def milliseconds(num_students: int = 64, num_teachers: int = 8, dim: int = 100) -> float:
    """Time loss and gradient; the median of 200."""
    teacher = make_teacher(dim, num_teachers, generator=torch.Generator().manual_seed(0))
    weight = nn.Parameter(torch.randn(num_students, dim, dtype=torch.float64))
    taken = []
    for _ in range(200):
        begin = time.perf_counter()
        abs_population_loss(weight, teacher).backward()
        taken.append(time.perf_counter() - begin)
    return 1e3 * median(taken)


def main() -> None:
    """Print the table and the time."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    table = compare(options.steps, options.seeds)
    publish(options.output, table)
    print(f"Loss and gradient of 64 students, 8 teachers, 100 inputs: {milliseconds():.2f} ms")


if __name__ == "__main__":
    main()
