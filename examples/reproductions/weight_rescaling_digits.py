"""Weight rescaling on 200 handwritten digits, beside weight decay and other ways to control the norm.

A network of three convolutions with batch normalisation, trained by the Trainer with the callback that users have.
SGDP, which removes the part of a step that makes weights longer, takes part where ``pytorch_optimizer`` is installed.

    python examples/reproductions/weight_rescaling_digits.py
"""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from importlib.util import find_spec
from itertools import product
from math import sqrt
from statistics import fmean, stdev
from typing import Any, TypeAlias

import torch
from _shared import Samples, arguments, save_table, split_digits
from lightning.pytorch import Callback, LightningModule, Trainer
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.parametrizations import weight_norm
from torch.optim import SGD, Adam, Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import WeightRescaling

NUM_TRAIN, BATCH_SIZE, NUM_EPOCHS = 200, 16, 30

Make: TypeAlias = Callable[[Iterator[nn.Parameter]], Optimizer]


@dataclass(frozen=True)
class Method:
    """One way to train.

    Attributes:
        make: Builds the optimizer.
        settings: Of the callback; ``None`` only logs.
        has_weight_norm: Whether convolutions are reparametrized.
    """

    make: Make
    settings: dict[str, Any] | None = None
    has_weight_norm: bool = False


def sgd(lr: float, weight_decay: float = 0.0) -> Make:
    """SGD with momentum."""
    return partial(SGD, lr=lr, momentum=0.9, weight_decay=weight_decay)


def adam(weight_decay: float = 0.0) -> Make:
    """Adam with decay as a penalty, as in the paper."""
    return partial(Adam, lr=3e-3, weight_decay=weight_decay)


def sgdp(params: Iterator[nn.Parameter]) -> Optimizer:
    """SGD with the radial part of each step removed, from the package of the benchmarks."""
    from pytorch_optimizer import SGDP

    optimizer: Optimizer = SGDP(params, lr=0.05, momentum=0.9, weight_decay=5e-4)
    return optimizer


# The norm 5.96 is that to which decay leads at 0.2: with norm 1 the rate must be so much smaller.
METHODS: dict[str, Method] = {
    "SGD 0.05": Method(sgd(0.05)),
    "decay 0.0005": Method(sgd(0.05, 5e-4)),
    "decay 0.005": Method(sgd(0.05, 5e-3)),
    "decay 0.02": Method(sgd(0.05, 2e-2)),
    "unit": Method(sgd(0.05), {"target": "unit"}),
    "unit, every step": Method(sgd(0.05), {"target": "unit", "every_n_steps": 1}),
    "unit, filters": Method(sgd(0.05), {"target": "unit", "granularity": "filter"}),
    "init": Method(sgd(0.05), {"target": "init"}),
    "equilibrium of 0.005": Method(sgd(0.05, 5e-3), {"target": "equilibrium"}),
    "equilibrium of 0.02": Method(sgd(0.05, 2e-2), {"target": "equilibrium"}),
    "weight norm": Method(sgd(0.05), has_weight_norm=True),
    "SGDP": Method(sgdp),
    "SGD 0.2": Method(sgd(0.2)),
    "SGD 0.2, decay 0.005": Method(sgd(0.2, 5e-3)),
    "SGD 0.2, unit": Method(sgd(0.2), {"target": "unit"}),
    "SGD 0.2 / 5.96², unit": Method(sgd(0.2 / 5.96**2), {"target": "unit"}),
    "SGD 0.2, init": Method(sgd(0.2), {"target": "init"}),
    "SGD 0.2, equilibrium of 0.005": Method(sgd(0.2, 5e-3), {"target": "equilibrium"}),
    "Adam 0.003": Method(adam()),
    "Adam, decay 0.005": Method(adam(5e-3)),
    "Adam, unit": Method(adam(), {"target": "unit"}),
    "Adam, init": Method(adam(), {"target": "init"}),
}


class Digits(LightningModule):
    """Three convolutions, each with a normalisation, and a linear layer."""

    def __init__(self, method: Method, num_epochs: int) -> None:
        super().__init__()
        self.method, self.num_epochs = method, num_epochs
        layers: list[nn.Module] = []
        for num_in, num_out in ((1, 16), (16, 32), (32, 32)):
            conv: nn.Module = nn.Conv2d(num_in, num_out, 3, padding=1, bias=False)
            conv = weight_norm(conv) if method.has_weight_norm else conv
            layers += [conv, nn.BatchNorm2d(num_out), nn.ReLU(), nn.MaxPool2d(2)]
        self.net = nn.Sequential(*layers, nn.Flatten(), nn.Linear(32, 10))

    def training_step(self, batch: Sequence[Tensor]) -> Tensor:
        """Cross-entropy."""
        return cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        """The optimizer of the method, with a cosine to zero."""
        optimizer = self.method.make(self.net.parameters())
        return [optimizer], [CosineAnnealingLR(optimizer, self.num_epochs)]


@dataclass(frozen=True)
class Run:
    """What one training run showed.

    Attributes:
        method: Key of ``METHODS``.
        seed: Seed of the weights and of the order of the samples.
        accuracy: Share of the test set that is classified correctly at the end.
        norm: Norm of the second convolution at the end.
    """

    method: str
    seed: int
    accuracy: float
    norm: float


def samples() -> tuple[Samples, Samples]:
    """200 digits to train with, 500 to test with."""
    (x, y), (test_x, test_y) = split_digits()
    shape = (-1, 1, 8, 8)
    return (x[:NUM_TRAIN].view(shape), y[:NUM_TRAIN]), (test_x.view(shape), test_y)


def train(name: str, seed: int, num_epochs: int = NUM_EPOCHS) -> Run:
    """Train once."""
    own, (test_x, test_y) = samples()
    torch.manual_seed(seed)
    method = METHODS[name]
    module = Digits(method, num_epochs)
    callbacks: list[Callback] = (
        [] if method.settings is None else [WeightRescaling(**method.settings)]
    )
    Trainer(
        max_epochs=num_epochs,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=callbacks,
    ).fit(module, DataLoader(TensorDataset(*own), BATCH_SIZE, shuffle=True))
    module.eval()
    with torch.no_grad():
        accuracy = float((module.net(test_x).argmax(dim=1) == test_y).double().mean())
    return Run(name, seed, accuracy, float(f"{module.net[4].weight.norm().item():.4g}"))  # type: ignore[operator]  # of a Conv2d


def summary(runs: Sequence[Run], method: str) -> tuple[float, float]:
    """Mean test accuracy in %, and its standard error."""
    found = [100 * run.accuracy for run in runs if run.method == method]
    return fmean(found), stdev(found) / sqrt(len(found)) if len(found) > 1 else 0.0


def as_table(runs: Sequence[Run]) -> Table:
    """One row per method."""
    table = Table()
    for header in ("run", "test %", "± s.e.", "norm of conv 2"):
        table.add_column(header, justify="left" if header == "run" else "right", no_wrap=True)
    for method in dict.fromkeys(run.method for run in runs):
        mean, error = summary(runs, method)
        norm = fmean(run.norm for run in runs if run.method == method)
        table.add_row(method, f"{mean:.1f}", f"{error:.1f}", f"{norm:.2f}")
    return table


def main() -> None:
    """Train, print the table, keep the numbers."""
    options = arguments(
        "Compare weight rescaling with weight decay.",
        "weight_rescaling_digits",
        quick="three runs of three epochs",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore", "The '.*' does not have many workers")
    warnings.filterwarnings("ignore", ".*LeafSpec", FutureWarning)
    methods, num_seeds, num_epochs = list(METHODS), options.seeds, NUM_EPOCHS
    if options.quick:
        methods, num_seeds, num_epochs = ["SGD 0.05", "decay 0.005", "unit"], 1, 3
    if find_spec("pytorch_optimizer") is None and "SGDP" in methods:
        methods.remove("SGDP")
    tasks = list(product(methods, range(num_seeds)))
    runs = [train(method, seed, num_epochs) for method, seed in track(tasks, transient=True)]
    table = as_table(runs)
    Console().print(table)
    options.output.mkdir(parents=True, exist_ok=True)
    numbers = json.dumps([asdict(run) for run in runs])
    (options.output / "weight_rescaling_digits.json").write_text(numbers + "\n", encoding="utf-8")
    save_table(options.output / "weight_rescaling_digits.md", table)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
