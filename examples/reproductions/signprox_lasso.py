"""SignProx on logistic regression with a penalty: how near it comes to the optimum, beside full gradients and controls.

Two penalties, ‖w‖₁ and a norm of groups of weights. Eleven workers with batches of their own vote by signs, or one
device takes the mean of their gradients. The optimum is computed by 5000 steps of FISTA.

    python examples/reproductions/signprox_lasso.py
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from statistics import median
from typing import NamedTuple, TypeAlias

import torch
from _shared import arguments, save_table
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor

from lightning_sgd import SignProx, prox_group, prox_l1
from lightning_sgd.functional.distributed.sign_votes import majority_vote, pack_signs, unpack_signs
from lightning_sgd.functional.optim.signprox import Penalty, signprox_direction

NUM_SAMPLES, SHAPE = 2000, (40, 5)
NUM_WORKERS, BATCH_SIZE, NUM_STEPS = 11, 32, 2000
STRENGTH = {"l1": 0.02, "group": 0.04}


class Problem(NamedTuple):
    """A logistic regression whose true weights are zero but for four groups."""

    penalty: Penalty
    x: Tensor
    labels: Tensor

    def gradients(self, w: Tensor, batches: Tensor) -> Tensor:
        """Compute a gradient for each row of indices."""
        x, labels = self.x[batches], self.labels[batches]
        slopes = -labels * torch.sigmoid(-labels * (x @ w.flatten()))
        means = torch.einsum("mb,mbd->md", slopes, x) / batches.shape[1]
        return means.view(-1, *w.shape)

    def full_gradient(self, w: Tensor) -> Tensor:
        """Compute the gradient of the loss of all samples."""
        slopes = -self.labels * torch.sigmoid(-self.labels * (self.x @ w.flatten()))
        return (slopes @ self.x / len(self.x)).view(w.shape)

    def objective(self, w: Tensor) -> float:
        """Compute the loss of all samples plus the penalty."""
        loss = torch.nn.functional.softplus(-self.labels * (self.x @ w.flatten())).mean()
        norm = w.abs().sum() if self.penalty.regularizer == "l1" else w.norm(dim=1).sum()
        return float(loss + self.penalty.strength * norm)

    def prox(self, w: Tensor, step: float) -> Tensor:
        """Apply the proximal operator of the penalty."""
        operator = prox_l1 if self.penalty.regularizer == "l1" else prox_group
        return operator(w, step * self.penalty.strength)


Step: TypeAlias = Callable[[Tensor, Tensor, float], Tensor]
"""Maps the weights, a gradient of each worker and the step size to new weights."""


@cache
def problem(name: str) -> Problem:
    """Draw the samples."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(NUM_SAMPLES, SHAPE[0] * SHAPE[1], generator=generator)
    w = torch.zeros(SHAPE)
    w[:4] = torch.randn(4, SHAPE[1], generator=generator)
    chance = torch.rand(NUM_SAMPLES, generator=generator)
    labels = torch.where(chance < torch.sigmoid(x @ w.flatten()), 1.0, -1.0)
    return Problem(Penalty("l1" if name == "l1" else "group", STRENGTH[name]), x, labels)


@cache
def optimum(name: str) -> Tensor:
    """Minimise by FISTA."""
    of = problem(name)
    step = 4 * NUM_SAMPLES / float(torch.linalg.matrix_norm(of.x, 2)) ** 2
    w = ahead = torch.zeros(SHAPE)
    t = 1.0
    for _ in range(5000):
        new = of.prox(ahead - step * of.full_gradient(ahead), step)
        t, before = (1 + (1 + 4 * t * t) ** 0.5) / 2, t
        ahead, w = new + (before - 1) / t * (new - w), new
    return w


def proximal_sgd(of: Problem) -> Step:
    """Take a step with the mean gradient, then the proximal operator."""
    return lambda w, grads, lr: of.prox(w - lr * grads.mean(dim=0), lr)


def signprox(of: Problem, *, clamp: bool) -> Step:
    """Take a step of the optimizer with the mean gradient."""
    param = torch.nn.Parameter(torch.zeros(SHAPE))
    penalty = of.penalty
    optimizer = SignProx([param], 0.1, penalty.regularizer, penalty.strength, clamp_at_zero=clamp)

    def step(_: Tensor, grads: Tensor, lr: float) -> Tensor:
        optimizer.param_groups[0]["lr"], param.grad = lr, grads.mean(dim=0)
        optimizer.step()
        return param.detach()

    return step


def vote(signs: Tensor) -> Tensor:
    """Return the sign that most workers have."""
    packed = majority_vote(pack_signs(signs.flatten(1)))
    return 2.0 * unpack_signs(packed, signs[0].numel()).view(SHAPE) - 1


def signprox_vote(of: Problem) -> Step:
    """Let the workers vote on the direction of SignProx; a wire of one bit has no zero."""

    def step(w: Tensor, grads: Tensor, lr: float) -> Tensor:
        # Rows of groups are those of one worker.
        directions = signprox_direction(
            w.repeat(NUM_WORKERS, 1), grads.flatten(0, 1), lr, of.penalty
        ).view_as(grads)
        coins = torch.rand(grads.shape) < 0.5
        return w - lr * vote(torch.where(directions == 0, coins, directions > 0))

    return step


def subgradient_vote(of: Problem) -> Step:
    """Let the workers vote on the sign of the subgradient, without a proximal operator."""

    def step(w: Tensor, grads: Tensor, lr: float) -> Tensor:
        norms = w.abs() if of.penalty.regularizer == "l1" else w.norm(dim=1, keepdim=True)
        return w - lr * vote(grads + of.penalty.strength * w / norms.clamp(min=1e-30) > 0)

    return step


METHODS: dict[str, Callable[[Problem], Step]] = {
    "proximal SGD": proximal_sgd,
    "SignProx": partial(signprox, clamp=False),
    "SignProx, clamp_at_zero": partial(signprox, clamp=True),
    "SignProx, vote of 11": signprox_vote,
    "sign of the subgradient, vote of 11": subgradient_vote,
}


def grid(method: str) -> tuple[float, ...]:
    """Return the step sizes at the start that are tried."""
    return (0.05, 0.15, 0.5) if method == "proximal SGD" else (0.003, 0.005, 0.01)


@dataclass(frozen=True)
class Run:
    """The end of one training.

    Attributes:
        gap: Objective above the optimum.
        num_zeros: Weights that are exactly zero.
    """

    penalty: str
    method: str
    lr: float
    seed: int
    gap: float
    num_zeros: int


def train(penalty: str, method: str, lr: float, seed: int) -> Run:
    """Train from zero with batches drawn with replacement, and a step size that falls to zero."""
    of = problem(penalty)
    step = METHODS[method](of)
    generator = torch.Generator().manual_seed(seed)
    torch.manual_seed(seed)
    w = torch.zeros(SHAPE)
    for t in range(NUM_STEPS):
        shape = NUM_WORKERS, BATCH_SIZE
        batches = torch.randint(NUM_SAMPLES, shape, generator=generator)
        w = step(w, of.gradients(w, batches), lr * (1 - t / NUM_STEPS))
    gap = of.objective(w) - of.objective(optimum(penalty))
    return Run(penalty, method, lr, seed, gap, int((w == 0).sum()))


def best(runs: Sequence[Run], penalty: str, method: str) -> list[Run]:
    """Return the runs with the step size that has the smallest median gap over the seeds."""
    by_lr: dict[float, list[Run]] = {}
    for run in runs:
        if (run.penalty, run.method) == (penalty, method):
            by_lr.setdefault(run.lr, []).append(run)
    return min(by_lr.values(), key=lambda own: median(run.gap for run in own))


def as_table(runs: Sequence[Run], penalty: str) -> Table:
    """Make one row for each method, with its best step size."""
    table = Table()
    table.add_column("method", no_wrap=True)
    for header in ("learning rate", "optimality gap", "max gap", "zero weights"):
        table.add_column(header, justify="right", no_wrap=True)
    for method in METHODS:
        own = best(runs, penalty, method)
        gaps = sorted(run.gap for run in own)
        zeros = median(run.num_zeros for run in own)
        table.add_row(
            method, f"{own[0].lr:g}", f"{median(gaps):.1e}", f"{gaps[-1]:.1e}", f"{zeros:g}"
        )
    return table


def main() -> None:
    """Train, print the tables and keep the numbers."""
    options = arguments(
        "SignProx on logistic regression with a penalty.",
        "signprox_lasso",
        quick="one learning rate and one seed each, one penalty",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    penalties = ["l1"] if options.quick else list(STRENGTH)
    tasks = [
        (penalty, method, lr, seed)
        for penalty in penalties
        for method in METHODS
        for lr in grid(method)[: 1 if options.quick else None]
        for seed in range(1 if options.quick else options.seeds)
    ]
    runs = [train(*task) for task in track(tasks, transient=True)]
    options.output.mkdir(parents=True, exist_ok=True)
    for penalty in penalties:
        table, zeros = as_table(runs, penalty), int((optimum(penalty) == 0).sum())
        print(
            f"{penalty}: objective above the optimum, which has {zeros} zeros of {SHAPE[0] * SHAPE[1]}"
        )
        Console(width=100).print(table)
        save_table(options.output / f"signprox_{penalty}.md", table)
    numbers = ",\n".join(json.dumps(asdict(run)) for run in runs)
    (options.output / "signprox_lasso.json").write_text(f"[{numbers}]\n", encoding="utf-8")
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
