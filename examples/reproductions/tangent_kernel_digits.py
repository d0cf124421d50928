"""Compare the training error on the digits with the prediction of the NTK at initialization.

An MLP learns 256 digits with all of them in every step. 20 products with the kernel before the first step bound the
error of all later ones, as long as the kernel stays. The control trains the last layer alone, whose kernel does stay.

    python examples/reproductions/tangent_kernel_digits.py --output docs/results
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

import torch
from _shared import arguments, load_digits, save_table
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot

from lightning_sgd import DescentStep, ErrorCurve, TangentKernelOperator
from lightning_sgd.functional.tangent_kernel.losses import LossName, remaining, residual_of

NUM_SAMPLES, WIDTH = 256, 256
TIMES = (1, 10, 50, 100, 200, 1000)
RUNS: dict[str, tuple[LossName, bool]] = {
    "mean squared error": ("mse", False),
    "control: last layer alone": ("mse", True),
    "cross-entropy": ("cross_entropy", False),
    "control: last layer alone, cross-entropy": ("cross_entropy", True),
}


@dataclass(frozen=True)
class Row:
    """One training at one time.

    Attributes:
        training: What was trained.
        steps: Steps of gradient descent.
        low: Lower bound of the share of the first residual that is left.
        high: Upper bound.
        found: What was left.
    """

    training: str
    steps: int
    low: float
    high: float
    found: float


def train(name: str, times: tuple[int, ...]) -> list[Row]:
    """Look once, train, and compare."""
    loss, last_alone = RUNS[name]
    x, labels = (part[:NUM_SAMPLES] for part in load_digits())
    targets = labels if loss == "cross_entropy" else one_hot(labels).float()
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 10))
    net[0].requires_grad_(not last_alone)
    matrix, residual = residual_of(TangentKernelOperator(net, x), targets, loss)
    curve = ErrorCurve.measure(matrix, residual)
    step = DescentStep(0.5 / curve.largest_eigenvalue)
    lows, highs = (bounds / curve.squared_norm for bounds in curve.bounds(times, step))
    optimizer = torch.optim.SGD([p for p in net.parameters() if p.requires_grad], step.lr)
    rows, first = [], matrix.probabilities
    for number in range(1, max(times) + 1):
        optimizer.zero_grad()
        (cross_entropy if loss == "cross_entropy" else mse_loss)(net(x), targets).backward()
        optimizer.step()
        if number in times:
            now, error = residual_of(TangentKernelOperator(net, x), targets, loss)
            found = remaining(now, error, first) / curve.squared_norm
            at = times.index(number)
            rows.append(Row(name, number, float(lows[at]), float(highs[at]), found))
    return rows


def as_table(rows: list[Row]) -> Table:
    """Format shares by training and time."""
    table = Table("run", box=SIMPLE_HEAD)
    for heading in ("steps", "predicted", "measured"):
        table.add_column(heading, justify="right")
    for row in rows:
        low, high = f"{row.low:.4f}", f"{row.high:.4f}"
        expected = low if low == high else f"{low} to {high}"
        table.add_row(row.training, str(row.steps), expected, f"{row.found:.4f}")
    return table


def main() -> None:
    """Train and print."""
    parser = arguments(__doc__.splitlines()[0], "tangent_kernel", quick="50 steps")
    args = parser.parse_args()
    times = TIMES[:3] if args.quick else TIMES
    rows = [row for name in RUNS for row in train(name, times)]
    Console().print(as_table(rows))
    args.output.mkdir(parents=True, exist_ok=True)
    content = json.dumps([asdict(row) for row in rows], indent=1)
    (args.output / "tangent_kernel_digits.json").write_text(f"{content}\n", encoding="utf-8")
    save_table(args.output / "tangent_kernel_digits.md", as_table(rows))


if __name__ == "__main__":
    main()
