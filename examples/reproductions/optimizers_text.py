"""Five optimizers on a small transformer that reads Python's own documentation, letter by letter.

Every method gets a grid of five step sizes, each about three times the last. The best one is repeated with further
seeds. The text is `pydoc_data.topics`, which comes with Python: nothing is downloaded, and users of one version of
Python have the same text.

    python examples/reproductions/optimizers_text.py

Each training is written down as soon as it ends, and not made again by the next start.
"""

from __future__ import annotations

import json
import math
import platform
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from itertools import takewhile
from pydoc_data.topics import topics
from statistics import fmean, median
from typing import TYPE_CHECKING, TypeAlias

import torch
from _shared import arguments, save_table
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from lightning_sgd import MLBFGS, MaSS, NovoGrad

if TYPE_CHECKING:
    from pathlib import Path

Make: TypeAlias = Callable[[list[Tensor], float], Optimizer]

CONTEXT, WIDTH, BATCH_SIZE = 64, 64, 16
STEPS, WARM_UP, EVERY = 800, 40, 40
METHODS: dict[str, tuple[Make, tuple[float, ...]]] = {
    "AdamW": (AdamW, (0.001, 0.003, 0.01, 0.03, 0.1)),
    "SGD, Nesterov": (
        lambda params, lr: SGD(params, lr, momentum=0.9, nesterov=True),
        (0.03, 0.1, 0.3, 1.0, 3.0),
    ),
    "MaSS": (MaSS, (0.03, 0.1, 0.3, 1.0, 3.0)),
    "NovoGrad": (NovoGrad, (0.003, 0.01, 0.03, 0.1, 0.3)),
    "mL-BFGS": (
        lambda params, lr: MLBFGS(params, lr, curvature_every_n_steps=20),
        (0.01, 0.03, 0.1, 0.3, 1.0),
    ),
}


@dataclass(frozen=True)
class Run:
    """One training.

    Attributes:
        method: Key of ``METHODS``.
        lr: Largest step size.
        seed: Of weights and batches.
        num_steps: Steps of the whole schedule.
        python: Version, which decides on the text.
        losses: On text that is not trained on, after every ``EVERY`` steps; fewer if the training diverged.
        model_ms: CPU time of forward and backward pass, mean over the steps.
        update_ms: CPU time of the optimizer, mean over the steps.
    """

    method: str
    lr: float
    seed: int
    num_steps: int
    python: str
    losses: list[float]
    model_ms: float
    update_ms: float

    @property
    def final(self) -> float:
        """Loss at the end; infinite if the training did not get there."""
        return self.losses[-1] if len(self.losses) == self.num_steps // EVERY else math.inf

    def steps_to(self, loss: float) -> float:
        """Return the steps after which the loss was this low for the first time; infinite if it never was."""
        before = sum(1 for _ in takewhile(lambda value: value > loss, self.losses))
        return EVERY * (before + 1) if before < len(self.losses) else math.inf


class Transformer(nn.Module):
    """Two layers of attention with normalisation before each part, 118 thousand parameters."""

    mask: Tensor

    def __init__(self, num_letters: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(num_letters, WIDTH)
        self.positions = nn.Parameter(0.02 * torch.randn(CONTEXT, WIDTH))
        layer = nn.TransformerEncoderLayer(
            WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, num_letters))
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(CONTEXT))

    def forward(self, letters: Tensor) -> Tensor:
        """Compute the loss of predicting each letter, but for the first, from those before it."""
        hidden = self.embed(letters[:, :-1]) + self.positions
        logits = self.head(self.layers(hidden, mask=self.mask, is_causal=True))
        return cross_entropy(logits.flatten(0, 1), letters[:, 1:].flatten())


@cache
def text() -> tuple[Tensor, Tensor, int]:
    """Return letters to train with, letters to test with, and how many different ones there are.

    Topics repeat parts of each other. So every paragraph is taken once, and each tenth is for the test.
    """
    whole = (paragraph for name in sorted(topics) for paragraph in topics[name].split("\n\n"))
    paragraphs = list(dict.fromkeys(whole))
    letters = sorted(set("\n".join(paragraphs)))
    numbers = {letter: number for number, letter in enumerate(letters)}
    test = paragraphs[::10]
    del paragraphs[::10]
    train, held_out = (
        torch.tensor([numbers[letter] for letter in "\n\n".join(part)])
        for part in (paragraphs, test)
    )
    return train, held_out, len(letters)


def draw(letters: Tensor, num: int, generator: torch.Generator) -> Tensor:
    """Draw pieces of the text, each one letter longer than the context."""
    starts = torch.randint(len(letters) - CONTEXT, (num, 1), generator=generator)
    return letters[starts + torch.arange(CONTEXT + 1)]


def train(method: str, lr: float, seed: int, num_steps: int = STEPS) -> Run:
    """Train with a short warm-up, after which the step size falls to zero like a cosine."""
    letters, held_out, num_letters = text()
    torch.manual_seed(seed)
    model, generator = Transformer(num_letters), torch.Generator().manual_seed(seed)
    test = draw(held_out, 128, torch.Generator().manual_seed(0))
    optimizer = METHODS[method][0](list(model.parameters()), lr)
    schedule = LambdaLR(
        optimizer,
        lambda step: min(1, (step + 1) / WARM_UP) * (1 + math.cos(math.pi * step / num_steps)) / 2,
    )
    losses: list[float] = []
    times: list[tuple[float, float]] = []
    for step in range(1, num_steps + 1):
        batch = draw(letters, BATCH_SIZE, generator)
        begin = time.thread_time()
        optimizer.zero_grad()
        model(batch).backward()
        middle = time.thread_time()
        optimizer.step()
        times.append((middle - begin, time.thread_time() - middle))
        schedule.step()
        if step % EVERY == 0:
            with torch.no_grad():
                loss = float(model(test))
            # Worse than guessing: the training has diverged, and the rest of it would only take time.
            if not loss < math.log(num_letters):
                break
            losses.append(loss)
    of_model, of_update = (1e3 * fmean(column) for column in zip(*times, strict=True))
    version = platform.python_version()
    return Run(method, lr, seed, num_steps, version, losses, of_model, of_update)


def best(runs: Sequence[Run], method: str) -> list[Run]:
    """Return the runs of the step size that was best with the first seed."""
    own = [run for run in runs if run.method == method]
    lr = min((run for run in own if run.seed == 0), key=lambda run: run.final).lr
    return [run for run in own if run.lr == lr]


def read(path: Path) -> list[Run]:
    """Read the runs in a file."""
    return [Run(**json.loads(line)) for line in path.read_text(encoding="utf-8").splitlines()]


class Log:
    """The runs in a file, one in each line.

    Args:
        path: The file; runs that are in it, with the same text and of the same length, are not made again.
        num_steps: Steps of a run.
    """

    def __init__(self, path: Path, num_steps: int) -> None:
        self.path, self.num_steps = path, num_steps
        found = read(path) if path.exists() else []
        same = num_steps, platform.python_version()
        self.runs = [run for run in found if (run.num_steps, run.python) == same]

    def run(self, method: str, lr: float, seed: int) -> None:
        """Train, unless that was done before, and write down what came of it."""
        if any((run.method, run.lr, run.seed) == (method, lr, seed) for run in self.runs):
            return
        run = train(method, lr, seed, self.num_steps)
        self.runs.append(run)
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(asdict(run)) + "\n")
        print(f"{method:14} lr {lr:<6g} seed {seed}: {run.final:.3f}", flush=True)


def rows(runs: Sequence[Run]) -> Iterator[tuple[str, ...]]:
    """Yield one row for each method, the lowest loss first.

    Times are compared at the loss with which the last method ends. Forward and backward pass cost all methods the same,
    so that their time is the median over all runs.
    """
    tuned = {method: best(runs, method) for method in dict.fromkeys(run.method for run in runs)}
    finals = {method: median(run.final for run in own) for method, own in tuned.items()}
    goal, of_model = max(finals.values()), median(run.model_ms for run in runs)
    for method in sorted(finals, key=lambda name: finals[name]):
        own = tuned[method]
        ends = [run.final for run in own]
        steps = median(run.steps_to(goal) for run in own)
        update = median(run.update_ms for run in own)
        yield (
            method,
            f"{own[0].lr:g}",
            f"{finals[method]:.3f}",
            f"{min(ends):.3f}–{max(ends):.3f}",
            f"{steps:g}",
            f"{update:.1f}",
            f"{1e-3 * steps * (of_model + update):.1f}",
        )


def as_table(runs: Sequence[Run]) -> Table:
    """Make the table of the tuned methods."""
    table = Table(title="Each method at its best learning rate", title_justify="left")
    table.add_column("method", no_wrap=True)
    goal = max(median(run.final for run in best(runs, run.method)) for run in runs)
    headers = (
        "learning rate",
        "loss",
        "seeds",
        f"steps to {goal:.3f}",
        "ms/update",
        "CPU s to target",
    )
    for header in headers:
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows(runs):
        table.add_row(*row)
    return table


def grid_table(runs: Sequence[Run]) -> Table:
    """Make the table of all step sizes, with the first seed."""
    table = Table(title="Loss by learning rate", title_justify="left")
    table.add_column("method", no_wrap=True)
    first = {(run.method, run.lr): run.final for run in runs if run.seed == 0}
    for place in range(max(len(grid) for _, grid in METHODS.values())):
        table.add_column(f"lr {place + 1}", justify="right", no_wrap=True)
    for method, (_, grid) in METHODS.items():
        found = {lr: first[method, lr] for lr in grid if (method, lr) in first}
        cells = [
            f"{lr:g}: {'failed' if math.isinf(loss) else f'{loss:.3f}'}"
            for lr, loss in found.items()
        ]
        table.add_row(method, *cells)
    return table


def main() -> None:
    """Tune every method, repeat the best, and print the tables."""
    options = arguments(
        "Compare optimizers on a small transformer.",
        "optimizers_text",
        quick="one learning rate and one seed each, 40 steps",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # so that CPU time is time
    options.output.mkdir(parents=True, exist_ok=True)
    log = Log(options.output / "optimizers_text.jsonl", EVERY if options.quick else STEPS)
    for method, (_, grid) in METHODS.items():
        for lr in grid[2:3] if options.quick else grid:
            log.run(method, lr, seed=0)
        for seed in range(1, 1 if options.quick else options.seeds):
            log.run(method, best(log.runs, method)[0].lr, seed)
    for name, table in (("", as_table(log.runs)), ("_grid", grid_table(log.runs))):
        Console(width=140).print(table)
        table.title = None
        save_table(options.output / f"optimizers_text{name}.md", table, 140)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
