"""The part of a weight that is orthogonal to the inputs, under five optimizers: four obey a formula, and Adam does not.

The digits are projected to 20 random directions and rotated back to 64 numbers, so that the inputs of the first layer
leave out 44 directions, none of them an axis.

    python examples/reproductions/input_span_digits.py
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from itertools import islice
from typing import TYPE_CHECKING

import torch
from _shared import Samples, arguments, load_digits, save_table, svg_style
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, Adam, Optimizer

from lightning_sgd.functional.spectra.input_span import decompose_weight, input_span_projector

if TYPE_CHECKING:
    from pathlib import Path

STEPS, BATCH_SIZE, RESCALE_EVERY = 200, 64, 20
LR, DECAY = 0.1, 5e-3


@dataclass(frozen=True)
class Method:
    """An optimizer, and what happens to the orthogonal part.

    Attributes:
        make: Builds the optimizer.
        factor: What one step multiplies the orthogonal part with.
        rescales: Whether each row of the weight is given the norm 1 every ``RESCALE_EVERY`` steps.
        colour: In the figure.
    """

    make: Callable[[Sequence[Tensor]], Optimizer]
    colour: str
    factor: float = 1.0
    rescales: bool = False


METHODS = {
    "SGD": Method(partial(SGD, lr=LR), "#0072B2"),
    "SGD, momentum 0.9": Method(partial(SGD, lr=LR, momentum=0.9), "#56B4E9"),
    "SGD, weight decay": Method(
        partial(SGD, lr=LR, weight_decay=DECAY), "#009E73", factor=1 - LR * DECAY
    ),
    "SGD, rows rescaled": Method(partial(SGD, lr=LR), "#CC79A7", rescales=True),
    "Adam": Method(partial(Adam, lr=1e-3), "#D55E00"),
}


@dataclass(frozen=True)
class Run:
    """One training.

    Attributes:
        method: Key of ``METHODS``.
        seed: Of weights and batches.
        norms: Norm of the orthogonal part before the first step and after each.
        deviations: Distance of the orthogonal part from what the formula says, relative to its first norm.
        whole: Norm of the whole weight at the end.
    """

    method: str
    seed: int
    norms: list[float]
    deviations: list[float]
    whole: float


@cache
def low_rank_digits() -> Samples:
    """Load the digits, projected to 20 of 64 directions."""
    x, y = load_digits()
    directions, _ = torch.linalg.qr(torch.randn(64, 20, generator=torch.Generator().manual_seed(0)))
    return x @ directions @ directions.T, y


def train(method: str, seed: int) -> Run:
    """Train a layer with batch normalisation and a classifier, and follow the weight of the first."""
    (x, y), setting = low_rank_digits(), METHODS[method]
    torch.manual_seed(seed)
    first = nn.Linear(64, 64, bias=False)
    net = nn.Sequential(first, nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = setting.make(list(net.parameters()))
    wide = x.double()
    projector = input_span_projector(wide.T @ wide)
    _, expected = decompose_weight(first.weight, projector)
    begin = expected.norm()
    norms, deviations = [float(begin)], [0.0]
    epochs = (torch.randperm(len(x)).split(BATCH_SIZE)[:-1] for _ in range(STEPS))
    for step, batch in enumerate(islice((b for epoch in epochs for b in epoch), STEPS), start=1):
        optimizer.zero_grad()
        cross_entropy(net(x[batch]), y[batch]).backward()
        optimizer.step()
        expected = setting.factor * expected
        if setting.rescales and step % RESCALE_EVERY == 0:
            scales = 1 / first.weight.detach().norm(dim=1, keepdim=True)
            first.weight.data *= scales
            expected = scales * expected
        _, orthogonal = decompose_weight(first.weight, projector)
        norms.append(float(orthogonal.norm()))
        deviations.append(float((orthogonal - expected).norm() / begin))
    return Run(method, seed, norms, deviations, float(first.weight.detach().norm()))


def as_table(runs: Sequence[Run]) -> Table:
    """Make one row for each method: norms of the first seed, and the largest deviation of all."""
    table = Table(title=f"Orthogonal part after {STEPS} steps", title_justify="left")
    table.add_column("method", no_wrap=True)
    for header in ("norm before", "norm after", "largest deviation", "whole weight"):
        table.add_column(header, justify="right", no_wrap=True)
    for run in (run for run in runs if run.seed == 0):
        largest = max(max(other.deviations) for other in runs if other.method == run.method)
        numbers = (
            f"{run.norms[0]:.4f}",
            f"{run.norms[-1]:.4f}",
            f"{largest:.1e}",
            f"{run.whole:.2f}",
        )
        table.add_row(run.method, *numbers)
    return table


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw the norm, and the deviation from the formula, against steps."""
    from matplotlib import pyplot as plt

    with plt.rc_context(svg_style("input span")):
        figure, (left, right) = plt.subplots(1, 2, figsize=(9, 3), layout="constrained")
        for run in (run for run in runs if run.seed == 0):
            settings = {"color": METHODS[run.method].colour, "label": run.method}
            # SGD with momentum lies on SGD.
            line = "--" if "momentum" in run.method else "-"
            left.plot([norm / run.norms[0] for norm in run.norms], line, **settings)
            right.semilogy(range(1, STEPS + 1), run.deviations[1:], line, **settings)
        left.set(xlabel="step", ylabel="norm, relative to the first")
        left.set_ylim(bottom=0)
        right.set(xlabel="step", ylabel="deviation from the formula")
        figure.legend(*left.get_legend_handles_labels(), loc="outside right center")
        figure.savefig(path, metadata={"Date": None})
        plt.close(figure)


def main() -> None:
    """Train, print the table, keep the numbers and the figure."""
    options = arguments(
        "How optimizers change the weight component orthogonal to the inputs.",
        "input_span_digits",
        quick="one seed, no figure",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    seeds = range(1 if options.quick else options.seeds)
    runs = [train(method, seed) for method in METHODS for seed in seeds]
    table = as_table(runs)
    Console(width=120).print(table)
    options.output.mkdir(parents=True, exist_ok=True)
    numbers = [
        {**asdict(run), "norms": run.norms[::20], "deviations": run.deviations[::20]}
        for run in runs
    ]
    (options.output / "input_span_digits.json").write_text(
        json.dumps(numbers) + "\n", encoding="utf-8"
    )
    table.title = None
    save_table(options.output / "input_span_digits.md", table)
    if not options.quick:
        draw(options.output / "input_span_digits.svg", runs)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
