"""A wide two-layer ReLU network learns low degrees first, and odd degrees from 3 on hardly at all.

The set-up of the paper: inputs on the sphere in 5 dimensions, fixed heads ±1, and gradient descent with all samples in
every step. The kernel of an infinitely wide network predicts the error for three targets, each of one degree. The cubic
harmonic is the control: the kernel is blind to it, and all progress is memorised samples.

    python examples/reproductions/tangent_kernel_sphere.py --output docs/results
"""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Callable
from dataclasses import asdict, dataclass

import torch
from _shared import arguments, save_table
from lightning.pytorch import LightningModule, Trainer
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import DescentStep, ErrorCurve, TangentKernelMonitor
from lightning_sgd.functional.tangent_kernel.two_layer_relu import (
    relu_kernel,
    sandwich,
    sphere_spectrum,
)

DIM, NUM_SAMPLES, LR, FORECAST_STEPS = 5, 300, 1.0, 100
TARGETS: dict[str, tuple[int, Callable[[Tensor], Tensor]]] = {
    "x₁": (1, lambda x: x[:, 0]),
    "3 x₁x₂": (2, lambda x: 3 * x[:, 0] * x[:, 1]),
    "4 (x₁³ − 3x₁/7)": (3, lambda x: 4 * (x[:, 0] ** 3 - 3 * x[:, 0] / (DIM + 2))),
}


@dataclass(frozen=True)
class Row:
    """One target at one time.

    Attributes:
        target: What is learned.
        eigenvalue: Of its degree, for infinitely many samples.
        steps: Steps of gradient descent.
        expected: Root mean squared error that the kernel of an infinitely wide network predicts.
        found: The error of a network, by its width.
        outside: Steps, by width, after which a sample was outside of the proved bounds; only of the narrow network.
        monitor: The forecast and the measurement of ``TangentKernelMonitor`` by width, after ``FORECAST_STEPS`` only.
    """

    target: str
    eigenvalue: float
    steps: int
    expected: float
    found: dict[int, float]
    outside: dict[int, int]
    monitor: dict[int, tuple[float, float]]


def train(
    x: Tensor, y: Tensor, width: int, times: tuple[int, ...], check: bool
) -> tuple[list[float], int]:
    """Return the error at these times, and how many steps left the sandwich."""
    weight, heads = initial(width)
    errors, outside = [], 0
    residual = y - output(x, weight, heads)
    for step in range(max(times) + 1):
        if step in times:
            errors.append(float(residual.square().mean().sqrt()))
        active = (x @ weight.T > 0).to(x)
        gradient = heads[:, None] * (active.T @ (residual[:, None] * x))
        after = weight + LR / (len(x) * width**0.5) * gradient
        following = y - output(x, after, heads)
        if check:
            low, high = sandwich(x, heads, weight, after, residual, LR)
            outside += int(((following < low - 1e-12) | (following > high + 1e-12)).any())
        weight, residual = after, following
    return errors, outside


class Network(LightningModule):
    """The same network and gradient descent, for a Trainer."""

    heads: Tensor

    def __init__(self, width: int) -> None:
        super().__init__()
        weight, heads = initial(width)
        self.weight = nn.Parameter(weight)
        self.register_buffer("heads", heads)

    def forward(self, x: Tensor) -> Tensor:
        """Compute the outputs."""
        return output(x, self.weight, self.heads)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Compute the mean squared error."""
        return mse_loss(self(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Halve the learning rate, since the paper's loss is half of this one."""
        return torch.optim.SGD(self.parameters(), LR / 2)


def monitored(x: Tensor, y: Tensor, width: int) -> tuple[float, float]:
    """Return the error that ``TangentKernelMonitor`` forecasts at initialization, and the one that it then measures."""
    monitor = TangentKernelMonitor(
        every_n_steps=FORECAST_STEPS, max_overhead=None, save_figure=False
    )
    trainer = Trainer(
        max_steps=FORECAST_STEPS,
        accelerator="cpu",
        precision="64-true",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=monitor,
    )
    trainer.fit(Network(width), DataLoader(TensorDataset(x, y), batch_size=len(x)))
    # The network starts at zero, so the first error is that of the target.
    forecast, found = (
        float((trainer.callback_metrics[f"tangent_kernel/{key}"] * y.square().mean()).sqrt())
        for key in ("left_high", "left")
    )
    return forecast, found


def initial(width: int) -> tuple[Tensor, Tensor]:
    """Draw the weights and heads of a network that returns zero."""
    generator = torch.Generator().manual_seed(0)
    weight = torch.randn(width // 2, DIM, generator=generator, dtype=torch.float64).repeat(2, 1)
    return weight, torch.tensor([1.0, -1.0], dtype=torch.float64).repeat_interleave(width // 2)


def output(x: Tensor, weight: Tensor, heads: Tensor) -> Tensor:
    """Compute what the network returns."""
    outputs: Tensor = (x @ weight.T).relu() @ heads * len(heads) ** -0.5
    return outputs


def measure(widths: tuple[int, ...], times: tuple[int, ...]) -> list[Row]:
    """Train on each target with each width."""
    x = torch.randn(
        NUM_SAMPLES, DIM, generator=torch.Generator().manual_seed(0), dtype=torch.float64
    )
    x = x / x.norm(dim=1, keepdim=True)
    kernel = relu_kernel(x @ x.T) / NUM_SAMPLES
    spectrum, rows = sphere_spectrum(DIM, 3), []
    for name, (degree, function) in TARGETS.items():
        y = function(x)
        curve = ErrorCurve.measure(kernel, y, num_products=NUM_SAMPLES)
        expected = (curve.bounds(times, DescentStep(LR))[0] / NUM_SAMPLES).sqrt().tolist()
        runs = {width: train(x, y, width, times, check=width == widths[0]) for width in widths}
        for index, steps in enumerate(times):
            found = {width: errors[index] for width, (errors, _) in runs.items()}
            outside = {widths[0]: runs[widths[0]][1]}
            value = abs(round(spectrum[degree].eigenvalue, 12))
            monitor = {width: monitored(x, y, width) for width in widths if steps == FORECAST_STEPS}
            rows.append(Row(name, value, steps, expected[index], found, outside, monitor))
    return rows


def as_table(rows: list[Row]) -> Table:
    """Format errors by target and time."""
    table = Table("target", box=SIMPLE_HEAD)
    widths = list(rows[0].found)
    for heading in ("λ", "steps", "predicted", *(f"width {width}" for width in widths)):
        table.add_column(heading, justify="right")
    for row in rows:
        numbers = (row.expected, *row.found.values())
        table.add_row(
            row.target, f"{row.eigenvalue:.4f}", str(row.steps), *(f"{n:.4f}" for n in numbers)
        )
    return table


def main() -> None:
    """Train and print."""
    parser = arguments(
        __doc__.splitlines()[0], "tangent_kernel", quick="100 steps, a narrow network"
    )
    args = parser.parse_args()
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore", ".*does not have many workers.*")
    rows = measure((256,), (0, 100)) if args.quick else measure((256, 4096), (0, 100, 1600))
    Console().print(as_table(rows))
    outside = sum(sum(row.outside.values()) for row in rows if row.steps == rows[-1].steps)
    print(f"Steps of the narrow network outside of the proved bounds: {outside}")
    args.output.mkdir(parents=True, exist_ok=True)
    content = json.dumps([asdict(row) for row in rows], indent=1, ensure_ascii=False)
    (args.output / "tangent_kernel_sphere.json").write_text(f"{content}\n", encoding="utf-8")
    save_table(args.output / "tangent_kernel_sphere.md", as_table(rows))


if __name__ == "__main__":
    main()
