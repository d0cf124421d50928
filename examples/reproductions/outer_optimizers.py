"""Outer optimizers beside Local SGD and parallel SGD after equally many steps, with larger step sizes as controls.

Nesterov momentum 0.9 with step size 0.7 moves the shared weights up to seven times as far as an average, so that every
method is trained with three and seven times its step size, too. Two ranks live in one process; the boundaries are
those of the strategies. One network reads digits, the other one is a small transformer that reads Python's own
documentation letter by letter.

    python examples/reproductions/outer_optimizers.py

Each training is written down as soon as it ends, and not made again by the next start.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from statistics import fmean
from typing import TYPE_CHECKING

import torch
from _shared import arguments, save_table, split_digits
from optimizers_text import Transformer, draw, text
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, AdamW, Optimizer

from lightning_sgd.functional.distributed.outer_optimizer import (
    PRESETS,
    MakeOptimizer,
    OuterOptimizer,
    due_fragments,
    fragment_of,
)
from lightning_sgd.functional.distributed.overlap_local_sgd import continue_from_

if TYPE_CHECKING:
    from pathlib import Path

NUM_RANKS, PERIOD, FACTORS = 2, 16, (1, 3, 7)
AVERAGE = partial(SGD, lr=1.0)


@dataclass(frozen=True)
class Method:
    """How the ranks meet.

    Attributes:
        make: Builds the outer optimizer; ``None`` for gradients that are averaged in every step.
        num_fragments: How many parts take turns.
        is_delayed: Whether a mean arrives when the next part begins to travel.
    """

    make: MakeOptimizer | None
    num_fragments: int = 1
    is_delayed: bool = False


METHODS = {
    "parallel SGD": Method(None),
    "Local SGD": Method(AVERAGE),
    "Nesterov": Method(PRESETS["nesterov"]),
    "Nesterov, background": Method(PRESETS["nesterov"], is_delayed=True),
    "Nesterov, background, 4 fragments": Method(PRESETS["nesterov"], 4, is_delayed=True),
}


class Digits(nn.Module):
    """A network 64-32-10."""

    name, lr, num_steps = "digits", 0.01, 640
    optimizer: Callable[..., Optimizer] = partial(SGD, momentum=0.9, nesterov=True)

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))

    def loss(self, generator: torch.Generator) -> Tensor:
        """Compute the loss of 16 random images."""
        (x, y), _ = split_digits()
        batch = torch.randint(len(x), (16,), generator=generator)
        return cross_entropy(self.net(x[batch]), y[batch])

    def losses(self) -> tuple[float, float]:
        """Compute the losses of all images in training, and of the others."""
        known, others = (float(cross_entropy(self.net(x), y)) for x, y in split_digits())
        return known, others


class Letters(Transformer):
    """Two layers of attention."""

    name, lr, num_steps = "letters", 0.001, 128
    optimizer: Callable[..., Optimizer] = partial(AdamW, weight_decay=0.01)

    def __init__(self) -> None:
        super().__init__(text()[2])

    def loss(self, generator: torch.Generator) -> Tensor:
        """Compute the loss of 4 random pieces of text."""
        loss: Tensor = self(draw(text()[0], 4, generator))
        return loss

    def losses(self) -> tuple[float, float]:
        """Compute the losses of text in training, and of other text."""
        generator = torch.Generator().manual_seed(0)
        known, others = (float(self(draw(part, 128, generator))) for part in text()[:2])
        return known, others


TASKS = {task.name: task for task in (Digits, Letters)}


class Boundaries:
    """The shared weights, and what happens to the models of all ranks at a boundary."""

    def __init__(self, method: Method, nets: Sequence[nn.Module]) -> None:
        self.method, self.models = method, [list(net.parameters()) for net in nets]
        self.shared = [param.detach().clone() for param in self.models[0]]
        self.outer = OuterOptimizer(method.make or AVERAGE, method.num_fragments)
        self.outer.include(self.shared)
        self.travelling: tuple[int, list[list[Tensor]]] | None = None

    def _parts(self, model: Sequence[Tensor], fragment: int) -> list[Tensor]:
        return [fragment_of(param, fragment, self.method.num_fragments) for param in model]

    def cross(self, fragment: int) -> None:
        """Let a fragment travel, and the last one arrive before it, or itself."""
        if self.method.is_delayed:
            self._arrive()
        begun = [[x.clone() for x in self._parts(model, fragment)] for model in self.models]
        self.travelling = fragment, begun
        if not self.method.is_delayed:
            self._arrive()

    def _arrive(self) -> None:
        if self.travelling is None:
            return
        fragment, begun = self.travelling
        means = [torch.stack(parts).mean(dim=0) for parts in zip(*begun, strict=True)]
        weights = self.outer.step(self.shared, means, fragment)
        for model, own in zip(self.models, begun, strict=True):
            for part, before, new in zip(self._parts(model, fragment), own, weights, strict=True):
                continue_from_(part, before, new)


def train(
    method: Method, task: type[Digits | Letters], lr: float, seed: int, steps: int
) -> tuple[float, float]:
    """Train on all ranks, and return the losses of the mean model in training and in the test."""
    torch.manual_seed(seed)
    nets = [task()]
    generators = [torch.Generator().manual_seed(10 * seed + rank) for rank in range(NUM_RANKS)]
    if method.make is not None:
        nets += [deepcopy(nets[0]) for _ in generators[1:]]
    optimizers = [task.optimizer(net.parameters(), lr=lr) for net in nets]
    boundaries = Boundaries(method, nets)
    for step in range(1, steps + 1):
        for rank, generator in enumerate(generators):
            net = nets[rank % len(nets)]
            share = len(nets) / NUM_RANKS  # one network takes the mean of all gradients
            (share * net.loss(generator)).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if method.make is not None:
            for fragment in due_fragments(step, PERIOD, method.num_fragments):
                boundaries.cross(fragment)
    with torch.no_grad():
        for params in zip(*(net.parameters() for net in nets), strict=True):
            params[0].copy_(torch.stack(params).mean(dim=0))
        return nets[0].losses()


@dataclass(frozen=True)
class Run:
    """One training.

    Attributes:
        task: Key of ``TASKS``.
        method: Key of ``METHODS``.
        factor: Step size, as a multiple of the smallest.
        seed: Of weights and batches.
        train: Loss on the data of the training.
        test: Loss on other data.
    """

    task: str
    method: str
    factor: int
    seed: int
    train: float
    test: float


def run_all(file: Path, num_seeds: int, *, quick: bool) -> list[Run]:
    """Train every task by every method with every step size, but for what is in the file already."""
    settings = list(product(TASKS, METHODS, FACTORS[:1] if quick else FACTORS, range(num_seeds)))
    runs = (
        [Run(**run) for run in json.loads(file.read_text(encoding="utf-8"))]
        if file.exists()
        else []
    )
    made = {(run.task, run.method, run.factor, run.seed) for run in runs}
    for name, method, factor, seed in track(settings, transient=True):
        if (name, method, factor, seed) in made:
            continue
        task = TASKS[name]
        steps = task.num_steps // 4 if quick else task.num_steps  # at least two periods
        losses = train(METHODS[method], task, factor * task.lr, seed, steps)
        runs.append(Run(name, method, factor, seed, *losses))
        lines = ",\n".join(json.dumps(asdict(run)) for run in runs)
        file.write_text(f"[\n{lines}\n]\n", encoding="utf-8")
    return runs


def as_table(runs: Sequence[Run]) -> Table:
    """Show the mean losses in training / in the test: methods in rows, step sizes in columns."""
    columns = list(product(TASKS, sorted({run.factor for run in runs})))
    heads = [f"{task}, {factor * TASKS[task].lr:g}" for task, factor in columns]
    table = Table("outer optimizer")
    for head in heads:
        table.add_column(head, justify="right")
    for method in METHODS:
        cells = []
        for task, factor in columns:
            same = [r for r in runs if (r.task, r.method, r.factor) == (task, method, factor)]
            cells.append(f"{fmean(r.train for r in same):.3f} / {fmean(r.test for r in same):.3f}")
        table.add_row(method, *cells)
    return table


def main() -> None:
    """Train, print the table, keep the numbers."""
    parser = arguments(
        "Outer optimizers vs. controls.",
        "outer_optimizers",
        quick="one seed, one learning rate, a quarter of the steps",
        seeds=1,
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    options.output.mkdir(parents=True, exist_ok=True)
    file = options.output / f"outer_optimizers{'_quick' * options.quick}.json"
    runs = run_all(file, 1 if options.quick else options.seeds, quick=options.quick)
    table = as_table(runs)
    Console().print(table)
    save_table(options.output / "outer_optimizers.md", table, width=160)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
