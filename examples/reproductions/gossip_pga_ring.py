"""Gossip-PGA on a ring of four real ranks, each with digits of its own: drift, and what it costs, vs. controls.

Shards are sorted by label, so that a rank sees two or three of the ten digits. Network, data and processes are those of
overlap_local_sgd_ranks.py.

    python examples/reproductions/gossip_pga_ring.py
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from itertools import product
from statistics import fmean, stdev

from _shared import arguments, save_table
from lightning.pytorch.strategies import DDPStrategy, Strategy
from overlap_local_sgd_digits import NUM_EPOCHS, evaluate
from overlap_local_sgd_ranks import OURS, PROCESSES, be_quiet, train
from rich.console import Console
from rich.progress import track
from rich.table import Table

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy

PERIOD, LENGTHS = 6, (3, NUM_EPOCHS)
STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "DDP": lambda: DDPStrategy(**PROCESSES),
    "Gossip-PGA, H = 6": lambda: GossipPGAStrategy("ring", PERIOD, **OURS),
    "Gossip-AGA, H = 4 at first": lambda: GossipPGAStrategy("ring", 4, adaptive=True, **OURS),
    "gossip": lambda: GossipPGAStrategy("ring", None, **OURS),
    "Local SGD, H = 6": lambda: LocalSGDStrategy(PERIOD, **OURS),
}


@dataclass(frozen=True)
class Run:
    """What one training showed.

    Attributes:
        num_steps: Length of the training.
        method: Key of ``STRATEGIES``.
        seed: Of the images for training, weights, shards and order.
        loss: Training loss of the mean of the models at the end.
        accuracy: Of that model on the test set.
        before: Mean distance of the ranks from their mean in the steps before a multiple of the period.
        after: Largest distance right after such a step.
    """

    num_steps: int
    method: str
    seed: int
    loss: float
    accuracy: float
    before: float
    after: float


def run(num_epochs: int, method: str, seed: int, split: int | None = None) -> Run:
    """One training."""
    # Without a split that is given it is drawn anew: on one set of 357 test images all seeds may be wrong alike.
    split = seed if split is None else split
    models, distances = train(STRATEGIES[method](), 1.0, seed, num_epochs, split)
    loss, accuracy = evaluate(models.mean(dim=0, keepdim=True), split)
    before, after = distances[PERIOD - 2 :: PERIOD], distances[PERIOD - 1 :: PERIOD]
    return Run(len(distances), method, seed, loss, accuracy, fmean(before), max(after))


def row(own: Sequence[Run], ddp: Sequence[Run]) -> list[str]:
    """Means over the seeds; of what lies between pairs of runs also the standard error."""
    behind = [100 * (b.accuracy - a.accuracy) for a, b in zip(own, ddp, strict=True)]
    error = f" ± {stdev(behind) / len(behind) ** 0.5:.2f}" if len(behind) > 1 else ""
    return [
        f"{fmean(each.loss for each in own):.3f}",
        f"{100 * fmean(each.accuracy for each in own):.2f}",
        "–" if own == ddp else f"{fmean(behind):.2f}{error}",
        f"{fmean(each.before for each in own):.2g}",
        f"{max(each.after for each in own):.2g}",
    ]


def as_table(runs: Sequence[Run]) -> Table:
    """One line per length and method."""
    table = Table()
    table.add_column("steps, method", no_wrap=True)
    for title in ("loss", "accuracy, %", "points behind DDP", "distance before", "max after"):
        table.add_column(title, justify="right", no_wrap=True)
    for steps, method in dict.fromkeys((each.num_steps, each.method) for each in runs):
        own, ddp = (
            [each for each in runs if (each.num_steps, each.method) == (steps, name)]
            for name in (method, "DDP")
        )
        table.add_row(f"{steps}, {method}", *row(own, ddp))
    return table


def main() -> None:
    """Train, print the table, keep the numbers."""
    parser = arguments(
        "Gossip-PGA on a ring of four ranks, on digits.",
        "gossip_pga_ring",
        quick="one seed, one epoch",
        seeds=10,
    )
    parser.add_argument(
        "--split", type=int, help="data split for all seeds (default: one per seed)"
    )
    options = parser.parse_args()
    be_quiet()
    lengths, seeds = ((1,), 1) if options.quick else (LENGTHS, options.seeds)
    settings = list(product(lengths, STRATEGIES, range(seeds)))
    runs = [run(*setting, options.split) for setting in track(settings, transient=True)]
    options.output.mkdir(parents=True, exist_ok=True)
    lines = ",\n".join(json.dumps(asdict(each)) for each in runs)
    (options.output / "gossip_pga_ring.json").write_text(f"[\n{lines}\n]\n", encoding="utf-8")
    table = as_table(runs)
    Console(width=120).print(table)
    save_table(options.output / "gossip_pga_ring.md", table)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
