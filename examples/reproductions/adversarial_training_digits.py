"""Adversarial training of handwritten digits by width and by objective, beside standard training.

The paper proves that the robust loss on the training samples goes to zero where the network is wide enough. So there is
a sweep over the width, trained to convergence on 256 images; standard training is the control. A second table compares
the objectives at one width, for 30 epochs on all images. The last epoch is compared with the one that has the lowest
robust loss on samples held out for that.

    python examples/reproductions/adversarial_training_digits.py
"""

from __future__ import annotations

import json
import logging
import math
import warnings
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import product
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch
from _shared import Samples, arguments, save_table, split_digits
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import AdversarialTraining, LpAttack
from lightning_sgd.functional.adversarial.robustness import robust_sums

RADII = {"linf": 0.1, "l2": 0.5}
WIDTHS = (16, 64, 256, 1024)
OBJECTIVES = ("madry", "trades", "fast", "free")
BATCH_SIZE, NUM_HELD_OUT = 64, 200
NUM_FREE_STEPS = 4
"""Steps on each batch by ``free``; it gets as many times fewer epochs, and so as many updates as the others."""


class Schedule(NamedTuple):
    """The table that a run belongs to, its training samples and epochs, and whether the learning rate decays."""

    table: str
    num_samples: int
    num_epochs: int
    decays: bool


CONVERGED, SHORT = Schedule("widths", 256, 400, True), Schedule("objectives", 1097, 30, False)


class Classifier(LightningModule):
    """One hidden layer."""

    def __init__(self, width: int, schedule: Schedule) -> None:
        super().__init__()
        self.schedule = schedule
        self.net = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))

    def forward(self, images: Tensor) -> Tensor:
        """Compute the logits."""
        logits: Tensor = self.net(images)
        return logits

    def training_step(self, batch: Sequence[Tensor]) -> Tensor:
        """Compute the cross-entropy."""
        images, labels = batch
        return cross_entropy(self(images), labels)

    def configure_optimizers(self) -> Any:
        """The same for all widths and objectives."""
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.schedule.num_epochs)
        return [optimizer], [cosine] if self.schedule.decays else []


@dataclass(frozen=True)
class Scores:
    """How a model does on some samples.

    Attributes:
        clean: Accuracy on the samples as they are.
        robust: Accuracy under attack.
        loss: Loss under attack.
    """

    clean: float
    robust: float
    loss: float


@dataclass(frozen=True)
class Run:
    """One training.

    Attributes:
        table: That of its schedule.
        norm: Of the attack.
        width: Of the hidden layer.
        objective: Of ``AdversarialTraining``, or ``standard``.
        seed: Of weights and order.
        train: On the training samples, after the last epoch.
        test: On the test samples, after the last epoch.
        best: On the test samples, after the epoch with the lowest robust loss on the samples held out.
    """

    table: str
    norm: str
    width: int
    objective: str
    seed: int
    train: Scores
    test: Scores
    best: Scores


def score(model: nn.Module, samples: Samples, attack: LpAttack) -> Scores:
    """Attack all samples at once."""
    images, labels = samples
    with torch.no_grad():
        clean = float((model(images).argmax(dim=1) == labels).float().mean())
    num, loss, num_right = robust_sums(attack, model, images, labels).tolist()
    return Scores(round(clean, 4), round(num_right / num, 4), float(f"{loss / num:.4g}"))


class KeepsBest(Callback):
    """Keeps the weights of the epoch with the lowest robust loss on held-out samples."""

    def __init__(self, held_out: Samples, attack: LpAttack, every_n_epochs: int) -> None:
        self.held_out, self.attack, self.every_n_epochs = held_out, attack, every_n_epochs
        self.loss, self.weights = math.inf, dict[str, Tensor]()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Compare."""
        if (trainer.current_epoch + 1) % self.every_n_epochs:
            return
        loss = score(pl_module, self.held_out, self.attack).loss
        if loss < self.loss:
            self.loss = loss
            self.weights = {name: value.clone() for name, value in pl_module.state_dict().items()}


def train(norm: str, width: int, objective: str, seed: int, schedule: Schedule) -> Run:
    """Train, and score the last and the best epoch."""
    (x, y), test = split_digits()
    rows, num_epochs = slice(NUM_HELD_OUT, NUM_HELD_OUT + schedule.num_samples), schedule.num_epochs
    held_out, fitted = (x[:NUM_HELD_OUT], y[:NUM_HELD_OUT]), (x[rows], y[rows])
    steps = NUM_FREE_STEPS if objective == "free" else 7
    attack = LpAttack(norm, RADII[norm], steps=steps)  # type: ignore[arg-type]  # one of two words
    evaluation = LpAttack(norm, RADII[norm], steps=20, restarts=2)  # type: ignore[arg-type]  # as above
    best = KeepsBest(held_out, attack, math.ceil(num_epochs / 40))
    callbacks: list[Callback] = [best]
    if objective != "standard":
        callbacks.append(AdversarialTraining(attack, objective=objective, save_figure=False))  # type: ignore[arg-type]  # a word
    seed_everything(seed, verbose=False)
    model = Classifier(width, schedule)
    trainer = Trainer(
        max_epochs=math.ceil(num_epochs / (NUM_FREE_STEPS if objective == "free" else 1)),
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=callbacks,
    )
    trainer.fit(model, DataLoader(TensorDataset(*fitted), batch_size=BATCH_SIZE, shuffle=True))
    last = score(model, fitted, evaluation), score(model, test, evaluation)
    model.load_state_dict(best.weights)
    return Run(schedule.table, norm, width, objective, seed, *last, score(model, test, evaluation))


def train_all(
    tasks: Sequence[tuple[str, int, str]], num_seeds: int, schedule: Schedule
) -> list[Run]:
    """Every setting with every seed."""
    pairs = list(product(tasks, range(num_seeds)))
    return [train(*task, seed, schedule) for task, seed in track(pairs, transient=True)]


def percent(values: Sequence[float]) -> str:
    """Mean and, of several seeds, standard deviation."""
    spread = f" ± {100 * stdev(values):.1f}" if len(values) > 1 else ""
    return f"{100 * fmean(values):.1f}{spread}"


def as_table(runs: Sequence[Run]) -> Table:
    """One row per setting: accuracies in %, means over the seeds."""
    table = Table()
    headers = ("attack", "width", "objective", "train robust", "train loss")
    for header in (
        *headers,
        "test clean",
        "test robust",
        "test loss",
        "best epoch: robust",
        "loss",
    ):
        table.add_column(header, justify="right", no_wrap=True)
    for key in dict.fromkeys((run.norm, run.width, run.objective) for run in runs):
        found = [run for run in runs if (run.norm, run.width, run.objective) == key]
        norm, width, objective = key
        table.add_row(
            f"{norm} {RADII[norm]:g}",
            str(width),
            objective,
            percent([run.train.robust for run in found]),
            f"{fmean(run.train.loss for run in found):.3f}",
            percent([run.test.clean for run in found]),
            percent([run.test.robust for run in found]),
            f"{fmean(run.test.loss for run in found):.3f}",
            percent([run.best.robust for run in found]),
            f"{fmean(run.best.loss for run in found):.3f}",
        )
    return table


def main() -> None:
    """Train, print the tables, keep the numbers."""
    options = arguments(
        "Adversarial training of digits by width and objective.",
        "adversarial_training_digits",
        quick="two widths, 20 epochs, one seed",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore", ".*does not have many workers.*")
    warnings.filterwarnings("ignore", ".*logging interval.*")
    widths = (16, 64) if options.quick else WIDTHS
    sweep = [
        (norm, width, objective)
        for norm in RADII
        for objective in ("standard", "madry")
        for width in widths
    ]
    objectives = [("linf", 256, objective) for objective in ("standard", *OBJECTIVES)]
    if options.quick:
        runs = train_all(sweep, 1, CONVERGED._replace(num_epochs=20))
    else:
        runs = train_all(sweep, options.seeds, CONVERGED)
        runs += train_all(objectives, options.seeds, SHORT)
    options.output.mkdir(parents=True, exist_ok=True)
    for name in dict.fromkeys(run.table for run in runs):
        table = as_table([run for run in runs if run.table == name])
        Console(width=130).print(table)
        save_table(options.output / f"adversarial_training_{name}.md", table, width=140)
    numbers = json.dumps([asdict(run) for run in runs])
    (options.output / "adversarial_training_digits.json").write_text(
        numbers + "\n", encoding="utf-8"
    )
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
