"""Sign majority votes on digits that are partitioned IID or by label.

21 workers train a small network; each sends one bit per coordinate, or its gradient as a control. Then some voters more
take part who vote against the mean gradient of the others.

    python examples/reproductions/stochastic_sign_digits.py
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import TypeAlias

import torch
from _shared import arguments, save_table, split_digits
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor
from torch.nn.functional import cross_entropy

from lightning_sgd import majority_vote, pack_signs, sto_sign
from lightning_sgd.functional.distributed.sign_votes import unpack_signs
from lightning_sgd.functional.distributed.stochastic_sign import (
    common_widths,
    scaled_sign,
    smooth_widths,
)

NUM_WORKERS, BATCH_SIZE, NUM_STEPS = 21, 32, 400
SHAPES = ((64, 32), (32,), (32, 10), (10,))
SIZES = [torch.Size(shape).numel() for shape in SHAPES]

Rule: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""Maps the gradients of honest workers, of shape (M, d), and signs of attackers, (f, d), to a direction, (d,)."""


def logits(weights: Tensor, images: Tensor) -> Tensor:
    """Compute the outputs of a network 64–32–10 for each worker.

    Args:
        weights: All weights of each worker's copy, of shape (M, d).
        images: Tensor of shape (M, n, 64).
    """
    parts = zip(weights.split(SIZES, dim=1), SHAPES, strict=True)
    first, first_bias, last, last_bias = (part.view(-1, *shape) for part, shape in parts)
    hidden = torch.relu(torch.baddbmm(first_bias[:, None], images, first))
    return torch.baddbmm(last_bias[:, None], hidden, last)


def worker_gradients(weights: Tensor, images: Tensor, labels: Tensor) -> Tensor:
    """Compute the gradient of each worker's batch, of shape (M, d), in one backward pass."""
    copies = weights.expand(len(images), -1).clone().requires_grad_()
    outputs = logits(copies, images).flatten(0, 1)
    total = cross_entropy(outputs, labels.flatten(), reduction="sum") / labels.shape[1]
    return torch.autograd.grad(total, copies)[0]


def mean_gradient() -> Rule:
    """Send gradients, and attackers theirs: the mean, as DDP takes it."""
    return lambda gradients, attacks: torch.cat([gradients, attacks]).mean(dim=0)


def vote(signs: Tensor) -> Tensor:
    """Return the majority as ±1; a coin where votes are equal."""
    ties = pack_signs(torch.rand(signs.shape[1]) < 0.5)
    return 2.0 * unpack_signs(majority_vote(pack_signs(signs), ties), signs.shape[1]) - 1


def majority() -> Rule:
    """Vote by plain signs: signSGD."""
    return lambda gradients, attacks: vote(torch.cat([gradients, attacks]) > 0)


def widths() -> Callable[[Tensor], Tensor]:
    """Measure the width of the noise as the strategy does: 3 times the root mean square of each tensor's gradient."""
    known = torch.zeros(len(SIZES))

    def measure(gradients: Tensor) -> Tensor:
        nonlocal known
        parts = gradients.split(SIZES, dim=1)
        sizes = torch.stack([part.square().mean(dim=1).sqrt() for part in parts], dim=1)
        known = smooth_widths(known, common_widths(sizes), 0.9)
        return (3 * known).repeat_interleave(torch.tensor(SIZES))

    return measure


def stochastic(*, error_feedback: bool = False, equal_noise: bool = False) -> Rule:
    """Vote by stochastic signs, with a residual if asked to, or all with the same random numbers."""
    measure, residual = widths(), torch.zeros(sum(SIZES))

    def rule(gradients: Tensor, attacks: Tensor) -> Tensor:
        nonlocal residual
        width = measure(gradients)
        if equal_noise:
            noise = 2 * torch.rand(gradients.shape[1]) - 1
            signs = noise * width < gradients
        else:
            signs = sto_sign(gradients, width)
        signs = torch.cat([signs, attacks > 0])
        if not error_feedback:
            return vote(signs)
        values = residual + 2 * signs.float().mean(dim=0) - 1
        positive, scale = scaled_sign(values)
        sent = scale * (2.0 * positive - 1)
        residual = values - sent
        return sent

    return rule


METHODS: dict[str, tuple[Callable[[], Rule], tuple[float, ...]]] = {
    "SGD, gradients of 32 bits": (mean_gradient, (0.3, 1.0)),
    "plain signs": (majority, (0.001, 0.003, 0.01)),
    "stochastic signs": (stochastic, (0.003, 0.01, 0.03)),
    "stochastic signs, error feedback": (
        lambda: stochastic(error_feedback=True),
        (0.03, 0.1, 0.3),
    ),
    "stochastic signs, equal noise": (lambda: stochastic(equal_noise=True), (0.003, 0.01)),
}


@dataclass(frozen=True)
class Run:
    """The end of one training.

    Attributes:
        data: ``even`` or ``sorted``.
        num_attackers: Voters beside the 21 honest ones.
        accuracy: On 500 images that nobody trained on.
    """

    method: str
    data: str
    num_attackers: int
    lr: float
    seed: int
    accuracy: float


def train(method: str, data: str, num_attackers: int, lr: float, seed: int) -> Run:
    """Train with a step size that falls to zero."""
    torch.manual_seed(seed)
    (x, y), (test_x, test_y) = split_digits()
    order = y.argsort(stable=True) if data == "sorted" else torch.arange(len(y))
    share = len(y) // NUM_WORKERS
    owned = order[: share * NUM_WORKERS].view(NUM_WORKERS, share)
    weights = torch.cat(
        [torch.randn(s).flatten() * (s[0] ** -0.5 if len(s) > 1 else 0.0) for s in SHAPES]
    )
    rule = METHODS[method][0]()
    for step in range(NUM_STEPS):
        batch = owned.gather(1, torch.randint(share, (NUM_WORKERS, BATCH_SIZE)))
        gradients = worker_gradients(weights, x[batch], y[batch])
        # They know the mean, and vote against it.
        attacks = -gradients.mean(dim=0).expand(num_attackers, -1)
        weights = weights - lr * (1 - step / NUM_STEPS) * rule(gradients, attacks)
    accuracy = (logits(weights[None], test_x[None])[0].argmax(dim=1) == test_y).float().mean()
    return Run(method, data, num_attackers, lr, seed, float(accuracy))


def best(
    runs: Sequence[Run], method: str, data: str, num_attackers: int
) -> tuple[float, list[float]]:
    """Return the step size with the highest median accuracy over the seeds, and its accuracies."""
    by_lr: dict[float, list[float]] = {}
    for run in runs:
        if (run.method, run.data, run.num_attackers) == (method, data, num_attackers):
            by_lr.setdefault(run.lr, []).append(run.accuracy)
    lr = max(by_lr, key=lambda lr: median(by_lr[lr]))
    return lr, sorted(by_lr[lr])


def as_table(runs: Sequence[Run]) -> Table:
    """Make one row for each method."""
    table = Table()
    table.add_column("what workers send", no_wrap=True)
    for header in ("IID", "sorted by label"):
        table.add_column(header, justify="right", no_wrap=True)
    for method in METHODS:
        cells = []
        for data in ("even", "sorted"):
            lr, found = best(runs, method, data, 0)
            cells.append(f"{100 * median(found):.1f} ({100 * found[0]:.1f}) at {lr:g}")
        table.add_row(method, *cells)
    return table


ATTACKED = (("plain signs", "even"), ("stochastic signs", "even"), ("stochastic signs", "sorted"))


def attack_table(runs: Sequence[Run]) -> Table:
    """Make one row for each vote that was attacked."""
    numbers = sorted({run.num_attackers for run in runs})
    table = Table()
    table.add_column("vote", no_wrap=True)
    for num in numbers:
        table.add_column(f"{num} attackers", justify="right", no_wrap=True)
    for method, data in ATTACKED:
        found = [median(best(runs, method, data, num)[1]) for num in numbers]
        name = f"{method}, {'sorted by label' if data == 'sorted' else 'IID'}"
        table.add_row(name, *(f"{100 * accuracy:.1f}" for accuracy in found))
    return table


def main() -> None:
    """Train, print the tables and keep the numbers."""
    options = arguments(
        "Sign majority votes on digits partitioned by label.",
        "stochastic_sign_digits",
        quick="one learning rate and one seed each, without attackers",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    seeds = range(1 if options.quick else options.seeds)
    runs = [
        train(method, data, 0, lr, seed)
        for method in track(METHODS, transient=True)
        for data in ("even", "sorted")
        for lr in METHODS[method][1][: 1 if options.quick else None]
        for seed in seeds
    ]
    tables = {"stochastic_sign_digits": as_table(runs)}
    if not options.quick:
        # At the step size that is best without them.
        runs += [
            train(method, data, num, best(runs, method, data, 0)[0], seed)
            for method, data in ATTACKED
            for num in (2, 4, 8)
            for seed in seeds
        ]
        tables["stochastic_sign_attackers"] = attack_table(runs)
    options.output.mkdir(parents=True, exist_ok=True)
    for name, table in tables.items():
        Console(width=120).print(table)
        save_table(options.output / f"{name}.md", table)
    numbers = ",\n".join(json.dumps(asdict(run)) for run in runs)
    (options.output / "stochastic_sign_digits.json").write_text(f"[{numbers}]\n", encoding="utf-8")
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
