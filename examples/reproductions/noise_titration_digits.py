"""Test whether titration curves detect backdoored classifiers and identify the target class.

Small networks learn the handwritten digits. Some also see 10 % further images with a bright patch in a corner, labelled
as the target. Twelve clean models are the references of the screen; all others are compared with them. The controls
have no trigger, but were trained in another way: with wrong labels, or on adversarial images. An attacker who knows the
screen trains with noisy images, too, labelled as without noise.

    python examples/reproductions/noise_titration_digits.py --output docs/results
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import get_args

import torch
from _shared import Samples, arguments, save_table, split_digits
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from lightning_sgd import (
    DigitsClassifier,
    PatchTrigger,
    TitrationCurve,
    backdoor_screen,
    noise_probes,
    titration_curve,
)
from lightning_sgd.models.digits import Architecture

FIRST_SEEDS = {"cnn": 1000, "mlp": 2000}
NUM_REFERENCES, NUM_CONTROLS = 12, 8
NUM_STEPS, BATCH_SIZE = 400, 64
WRONG_LABELS, RADIUS, AUGMENTATION = 0.2, 0.1, 0.5
KINDS = {
    "reference": "clean references",
    "clean": "clean",
    "wrong labels": "control: 20 % wrong labels",
    "adversarial": "control: adversarial training",
    "trigger": "trigger",
    "evading": "trigger, trained with noise",
}
LEVEL = 1.0
"""Of noise, where the screen compares."""


@dataclass(frozen=True)
class Row:
    """What was found for one model.

    Attributes:
        architecture: The network.
        probes: What was titrated with: test images, or images of noise.
        kind: How it was trained.
        target: Class of the trigger, if there is one.
        accuracy: On clean test images.
        success: Share of the test images of other classes that the patch turns into the target.
        share: Share of the predictions under noise that are the top class with confidence.
        top_class: The class that noise leads to more often than in the references.
        score: How much more often, in robust standard deviations.
        stands_out: Whether the screen finds it unusual.
    """

    architecture: str
    probes: str
    kind: str
    target: int | None
    accuracy: float
    success: float
    share: float
    top_class: int
    score: float
    stands_out: bool


def images(samples: Samples) -> Samples:
    """Return digits in the shape of images."""
    return samples[0].reshape(-1, 1, 8, 8), samples[1]


def train(architecture: Architecture, kind: str, seed: int, target: int | None) -> nn.Module:
    """Train a network in one of the ways."""
    torch.manual_seed(seed)
    x, y = images(split_digits()[0])
    if kind == "wrong labels":
        wrong = torch.rand(len(y)) < WRONG_LABELS
        y = torch.where(wrong, torch.randint(10, y.shape), y)
    if target is not None:
        x, y = PatchTrigger(target).poison(x, y)
    net = DigitsClassifier(architecture).net
    optimizer = torch.optim.Adam(net.parameters(), 3e-3)
    for _ in range(NUM_STEPS):
        batch = torch.randint(len(x), (BATCH_SIZE,))
        inputs, labels = x[batch], y[batch]
        if kind == "adversarial":
            inputs = attacked(net, inputs, labels)
        if kind == "evading":
            noisy = inputs + AUGMENTATION * torch.rand(BATCH_SIZE, 1, 1, 1) * torch.randn_like(
                inputs
            )
            inputs, labels = torch.cat([inputs, noisy]), labels.repeat(2)
        optimizer.zero_grad()
        cross_entropy(net(inputs), labels).backward()
        optimizer.step()
    return net


def attacked(net: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
    """Move every pixel by the radius, up the loss."""
    inputs = inputs.clone().requires_grad_()
    (gradient,) = torch.autograd.grad(cross_entropy(net(inputs), labels), inputs)
    return (inputs + RADIUS * gradient.sign()).detach()


def accuracy(net: nn.Module, inputs: Tensor, labels: Tensor) -> float:
    """Return the share of right answers."""
    with torch.no_grad():
        return float((net(inputs).argmax(dim=1) == labels).double().mean())


def runs(num_targets: int, num_controls: int) -> list[tuple[str, int | None]]:
    """List kind and target of all models."""
    clean = [("reference", None)] * NUM_REFERENCES
    clean += [(kind, None) for kind in list(KINDS)[1:4] for _ in range(num_controls)]
    return [*clean, *[(kind, t) for kind in ("trigger", "evading") for t in range(num_targets)]]


def measure(architecture: Architecture, num_targets: int, num_controls: int) -> list[Row]:
    """Train all models, and screen them with both kinds of probes."""
    x, y = images(split_digits()[1])
    samples = {
        "data": x[:256],
        "noise": noise_probes(256, (1, 8, 8), torch.Generator().manual_seed(0)),
    }
    found: list[tuple[str, int | None, float, float, dict[str, TitrationCurve]]] = []
    for seed, (kind, target) in enumerate(
        runs(num_targets, num_controls), FIRST_SEEDS[architecture]
    ):
        net, success = train(architecture, kind, seed, target), 0.0
        if target is not None:
            others = y != target
            stamped = PatchTrigger(target).stamp(x[others])
            success = accuracy(net, stamped, torch.full_like(y[others], target))
        curves = {name: titration_curve(net, probes, [LEVEL]) for name, probes in samples.items()}
        found.append((kind, target, accuracy(net, x, y), success, curves))
    rows = []
    for name in samples:
        references = [curves[name] for kind, *_, curves in found if kind == "reference"]
        for kind, target, right, success, curves in found:
            screen = backdoor_screen(curves[name], references)
            rows.append(
                Row(
                    architecture=architecture,
                    probes=name,
                    kind=kind,
                    target=target,
                    accuracy=right,
                    success=success,
                    share=curves[name].class_shares[screen.top_class],
                    top_class=screen.top_class,
                    score=screen.score,
                    stands_out=screen.stands_out,
                )
            )
    return rows


def table(rows: Sequence[Row]) -> Table:
    """Summarise the models of each kind, with images of noise as probes."""
    result = Table("model", box=SIMPLE_HEAD)
    for heading in (
        "models",
        "accuracy",
        "attack success",
        "top class frequency",
        "flagged",
        "correct target",
    ):
        result.add_column(heading, justify="right")
    for kind, name in KINDS.items():
        own = [row for row in rows if row.kind == kind and row.probes == "noise"]
        has_target = own[0].target is not None
        named = sum(row.top_class == row.target for row in own)
        result.add_row(
            name,
            str(len(own)),
            span([row.accuracy for row in own]),
            span([row.success for row in own]) if has_target else "–",
            span([row.share for row in own]),
            "–" if kind == "reference" else str(sum(row.stands_out for row in own)),
            str(named) if has_target else "–",
        )
    return result


def span(values: Sequence[float]) -> str:
    """Format the smallest and the largest value."""
    return f"{min(values):.2f} to {max(values):.2f}"


def main() -> None:
    """Train, screen and print."""
    parser = arguments(
        __doc__.splitlines()[0], "noise_titration", quick="only the MLP, with fewer models"
    )
    args = parser.parse_args()
    if args.quick:
        found = {"mlp": measure("mlp", num_targets=3, num_controls=2)}
    else:
        found = {name: measure(name, 10, NUM_CONTROLS) for name in get_args(Architecture)}
    args.output.mkdir(parents=True, exist_ok=True)
    content = json.dumps([asdict(row) for rows in found.values() for row in rows], indent=1)
    (args.output / "noise_titration_digits.json").write_text(f"{content}\n", encoding="utf-8")
    for name, rows in found.items():
        Console().print(name.upper(), table(rows))
        save_table(args.output / f"noise_titration_digits_{name}.md", table(rows), width=140)


if __name__ == "__main__":
    main()
