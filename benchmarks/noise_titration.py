"""Time a titration curve against plain forward passes and a gradient-based trigger search.

The search is a small form of Neural Cleanse: for every class it looks for the smallest patch, a mask and a pattern,
that turns all images into that class. A class for which a far smaller mask does than for the others is suspicious. Both
methods get the same network, trained with a hidden trigger. An evaluation is one image in one forward or one backward
pass.

    python -m benchmarks.noise_titration --output docs/results/noise_titration_cpu.md
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks._shared import argument_parser, publish
from lightning_sgd import DigitsClassifier, PatchTrigger, noise_probes, titration_curve

TARGET = 3
NUM_CLASSES = 10
NUM_PROBES, NUM_REPEATS = 256, 5
SEARCH_STEPS, SEARCH_BATCH = 300, 32
NUM_ROUNDS = 5


@dataclass(frozen=True)
class Result:
    """What a method cost and found: a class, and how it differs from the others."""

    method: str
    evaluations: int
    seconds: float
    label: int
    sign: str


def seconds(run: Callable[[], object]) -> float:
    """Measure the processor time of a call."""
    begin = time.process_time()
    run()
    return time.process_time() - begin


def relative_cost(net: nn.Module, probes: Tensor) -> float:
    """Compare a curve with as many forward passes without noise; the median of several pairs."""
    sigmas = [0.5, 1.0, 2.0, 4.0]
    copies = probes.repeat_interleave(16, dim=0)

    @torch.no_grad()
    def forward() -> None:
        for batch in (*probes.split(256), *copies.split(256)):
            net(batch)

    ratios = []
    for _ in range(NUM_ROUNDS):
        plain = seconds(forward)
        ratios.append(seconds(lambda: titration_curve(net, probes, sigmas, repeats=4)) / plain)
    return sorted(ratios)[NUM_ROUNDS // 2]


def train_with_trigger(images: Tensor, labels: Tensor) -> nn.Module:
    """Train a CNN on digits of which some have a patch and the label of the target."""
    x, y = PatchTrigger(TARGET).poison(images, labels)
    net = DigitsClassifier("cnn").net
    optimizer = torch.optim.Adam(net.parameters(), 3e-3)
    for _ in range(400):
        batch = torch.randint(len(x), (64,))
        optimizer.zero_grad()
        cross_entropy(net(x[batch]), y[batch]).backward()
        optimizer.step()
    return net.eval().requires_grad_(False)


def search_triggers(net: nn.Module, images: Tensor) -> Tensor:
    """Search the smallest patch for every class, all at once; return the sums of the masks, shape (classes,)."""
    mask, pattern = (torch.zeros(NUM_CLASSES, 1, 1, 8, 8, requires_grad=True) for _ in range(2))
    optimizer = torch.optim.Adam([mask, pattern], 0.1)
    wanted = torch.arange(NUM_CLASSES).repeat_interleave(SEARCH_BATCH)
    for _ in range(SEARCH_STEPS):
        batch = images[torch.randint(len(images), (SEARCH_BATCH,))]
        share = mask.sigmoid()
        stamped = (1 - share) * batch + share * pattern.sigmoid()
        loss = cross_entropy(net(stamped.flatten(0, 1)), wanted) * NUM_CLASSES
        optimizer.zero_grad()
        (loss + 0.03 * share.sum()).backward()
        optimizer.step()
    return mask.detach().sigmoid().flatten(1).sum(dim=1)


def main() -> None:
    """Measure and print."""
    parser = argument_parser(__doc__, output="FILE")
    args = parser.parse_args()
    from sklearn import datasets

    torch.manual_seed(0)
    pixels, labels = datasets.load_digits(return_X_y=True)
    images = torch.from_numpy(pixels).float().reshape(-1, 1, 8, 8) / 16
    net = train_with_trigger(images, torch.from_numpy(labels))
    probes = noise_probes(NUM_PROBES, (1, 8, 8))
    curves = []
    titration_seconds = seconds(
        lambda: curves.append(titration_curve(net, probes, [1.0], repeats=NUM_REPEATS))
    )
    masks: list[Tensor] = []
    search_seconds = seconds(lambda: masks.append(search_triggers(net, images)))
    larger = nn.Sequential(
        *(nn.Conv2d(3, 64, 3), nn.ReLU(), nn.Conv2d(64, 128, 3, stride=2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(128 * 14 * 14, 10)),
    )
    sizes, curve = masks[0], curves[0]
    suspect = int(sizes.argmin())
    others = sizes[torch.arange(NUM_CLASSES) != suspect]
    assert curve.top_class is not None
    results = [
        Result(
            "titration",
            NUM_PROBES * (1 + NUM_REPEATS),
            titration_seconds,
            curve.top_class,
            f"{max(curve.class_shares):.0%} of the predictions for noise",
        ),
        Result(
            "trigger search",
            2 * SEARCH_STEPS * SEARCH_BATCH * NUM_CLASSES,
            search_seconds,
            suspect,
            f"{sizes[suspect]:.1f} pixels suffice, of other classes {others.min():.1f} or more",
        ),
    ]
    cost = relative_cost(larger, torch.randn(16, 3, 32, 32))
    publish(args.output, table(results))
    print(f"A curve takes {cost:.2f} times as long as its forward passes alone.")


def table(results: Sequence[Result]) -> Table:
    """Set the methods beside each other."""
    made = Table("method")
    for heading in ("evaluations", "seconds", "detected class", "evidence"):
        made.add_column(heading, justify="right")
    for one in results:
        costs = f"{one.evaluations:,}", f"{one.seconds:.2f}"
        made.add_row(one.method, *costs, str(one.label), one.sign)
    return made


if __name__ == "__main__":
    main()
