"""``StochasticSignStrategy`` on Fashion-MNIST: non-IID workers, attackers, weighted votes and privacy.

The protocol is that of the code attributed to the authors of Stochastic-Sign SGD, which uses MNIST and about ten times
the images. Workers are the micro-batches of one process, except for sample-level privacy, which needs ranks.

    python examples/reproductions/stochastic_sign_workers.py --data /usr/share/datasets/fashion-mnist
"""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from itertools import product
from statistics import fmean, stdev
from typing import Any

import torch
from _shared import Samples, arguments, save_table, split_digits
from lightning.pytorch import LightningModule, Trainer
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import DPSign, StochasticSignStrategy
from lightning_sgd._inputs.validation import InputError
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.strategies.stochastic_sign.compressors import ProtectedUnit
from lightning_sgd.study import idx

ATTACKERS, PARTITIONS = (0, 1, 2, 4), ("one label", "IID")
LR, HIGHER_LR, PRIVATE_LR = 0.001, 0.005, 0.01
"""Those of the authors' three scripts; nothing is tuned."""
CLIP, EPSILONS, DELTA = 4.0, (0.2, 1.0, 5.0), 1e-5
ATTACK_SIZE = 1e3
"""Far beyond the width of the noise, so that an attacker's signs are deterministic."""

FEEDBACK = {"error_feedback": True, "feedback_rule": "vote"}
METHODS: dict[str, dict[str, Any]] = {
    "plain signs": {"compressor": "sign"},
    "stochastic signs": {},
    "+ vote feedback": FEEDBACK,
    "+ scaled feedback": {"error_feedback": True},
    "+ worker weights": {"vote_weights": "worker"},
    "+ coordinate weights": {"vote_weights": "coordinate"},
    "+ worker weights, decay 1": {"vote_weights": "worker", "vote_decay": 1.0},
    "+ coordinate weights, decay 1": {"vote_weights": "coordinate", "vote_decay": 1.0},
}
"""Arguments of the strategy."""
UNITS: dict[str, ProtectedUnit] = {"sample": "micro_batch", "worker": "worker"}
"""For what is protected, the ``unit`` of ``DPSign``."""


@dataclass(frozen=True)
class Setting:
    """One run, on full local batches with a constant learning rate; ``protected`` is a key of ``UNITS``."""

    method: str
    partition: str = "one label"
    num_attackers: int = 0
    lr: float = LR
    num_workers: int = 31
    num_images: int = 200
    num_steps: int = 101
    protected: str | None = None
    epsilon: float | None = None
    seed: int = 0


WITHOUT_PRIVACY = Setting(
    "+ vote feedback", lr=PRIVATE_LR, num_workers=10, num_images=100, num_steps=20
)
"""Smaller, because sample-level privacy takes one backward pass per image."""


@dataclass(frozen=True)
class Run:
    """The test accuracy at the end, and the privacy budget that all steps have spent."""

    setting: Setting
    accuracy: float
    total_epsilon: float | None


class Federation(LightningModule):
    """An MLP with the images of all workers. Attackers vote against the sign of the honest workers' mean gradient."""

    def __init__(self, setting: Setting, x: Tensor, y: Tensor) -> None:
        super().__init__()
        self.setting, self.x, self.y = setting, x, y
        first, last = nn.Linear(x.shape[-1], 128), nn.Linear(128, 10)
        self.net = nn.Sequential(first, nn.ReLU(), last)
        for layer in (first, last):
            nn.init.xavier_uniform_(layer.weight)
            nn.init.zeros_(layer.bias)
        self.honest = [torch.zeros_like(param) for param in self.parameters()]
        self.worker = 0

    def train_dataloader(self) -> DataLoader[Any]:
        """Return the micro-batches of one step: each worker's images, or this rank's one by one."""
        x, y = self.x, self.y
        if self.setting.protected == "sample":
            x, y = x[self.global_rank, :, None], y[self.global_rank, :, None]
        order = [*range(len(x)), *[0] * self.setting.num_attackers]  # who ignore their images
        return DataLoader(TensorDataset(x, y), batch_size=None, sampler=order)

    def training_step(self, batch: Samples, batch_idx: int) -> Tensor:
        """Return a worker's loss, or one whose gradient is the attack."""
        self.worker = batch_idx
        if not self.setting.num_attackers or batch_idx < len(self.x):
            return cross_entropy(self.net(batch[0]), batch[1])
        pairs = zip(self.parameters(), self.honest, strict=True)
        return -ATTACK_SIZE * torch.stack([(p * total.sign()).sum() for p, total in pairs]).sum()

    def on_after_backward(self) -> None:
        """Add up the honest gradients of a step."""
        if self.setting.num_attackers and self.worker < len(self.x):
            for total, param in zip(self.honest, self.parameters(), strict=True):
                assert param.grad is not None
                (total.add_ if self.worker else total.copy_)(param.grad)

    def configure_optimizers(self) -> torch.optim.SGD:
        """Return plain SGD."""
        return torch.optim.SGD(self.parameters(), self.setting.lr)


@cache
def load(folder: str | None) -> tuple[Samples, Samples]:
    """Load training and test samples; without a folder, scikit-learn's digits."""
    if folder is None:
        return split_digits()
    (x, y), (test_x, test_y) = idx.read_split(folder, "train"), idx.read_split(folder, "t10k")
    return (x.flatten(1) / 255, y), (test_x.flatten(1) / 255, test_y)


def partition(samples: Samples, setting: Setting) -> Samples:
    """Give each worker images that no other has: random ones, or for worker m those of the label m mod 10."""
    (x, y), size, workers = samples, setting.num_images, range(setting.num_workers)
    order = torch.randperm(len(y))
    if setting.partition == "IID":
        owned = torch.stack(order.split(size)[: len(workers)])
    else:
        owned = torch.stack([order[y[order] == m % 10].split(size)[m // 10] for m in workers])
    return x[owned], y[owned]


def train(folder: str | None, setting: Setting) -> Run:
    """Train for one step per epoch, and test."""
    torch.manual_seed(setting.seed)
    training, (test_x, test_y) = load(folder)
    model = Federation(setting, *partition(training, setting))
    options = METHODS[setting.method] | {"workers": "micro_batch"}
    num_ranks, num_batches = 1, setting.num_workers + setting.num_attackers
    if setting.protected and setting.epsilon:
        options["compressor"] = DPSign(setting.epsilon, DELTA, CLIP, unit=UNITS[setting.protected])
    if setting.protected == "sample":
        options |= {"workers": "both", "start_method": START_METHOD, "sigterm_every_n_batches": 0}
        num_ranks, num_batches = setting.num_workers, setting.num_images
    strategy = StochasticSignStrategy(**options)
    Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=num_ranks,
        accumulate_grad_batches=num_batches,
        max_epochs=setting.num_steps,
        use_distributed_sampler=False,
        barebones=True,
    ).fit(model)
    accuracy = int((model.net(test_x).argmax(dim=1) == test_y).sum()) / len(test_y)
    return Run(setting, accuracy, strategy.compressor.spent(setting.num_steps))


def settings() -> Iterator[Setting]:
    """Yield the runs of one seed."""
    for split, method in product(PARTITIONS, METHODS):
        is_lost = (split, method) == ("one label", "plain signs")  # even without attackers
        attackers = (0, 4) if "weights" in method else ATTACKERS
        for num in (0,) if is_lost or "scaled" in method else attackers:
            yield Setting(method, split, num)
        if (
            "scaled" in method
        ):  # its steps are shorter, so one learning rate alone would favor the others
            yield Setting(method, split, lr=HIGHER_LR)
    yield WITHOUT_PRIVACY
    for protected, epsilon in product(UNITS, EPSILONS):
        yield replace(WITHOUT_PRIVACY, protected=protected, epsilon=epsilon)


def quick_settings() -> Iterator[Setting]:
    """Yield three runs that the digits suffice for."""
    return (Setting(method, num_images=25) for method in list(METHODS)[:3])


def cell(runs: Sequence[Run], setting: Setting) -> str:
    """Format the accuracies of a setting over the seeds; empty if it did not run."""
    found = [100 * run.accuracy for run in runs if replace(run.setting, seed=0) == setting]
    spread = f" ± {stdev(found):.1f}" if len(found) > 1 else ""
    return f"{fmean(found):.1f}{spread}" if found else ""


def tables(runs: Sequence[Run]) -> dict[str, Table]:
    """Make the tables, by the names of their files."""
    votes = Table("data", "vote", *(f"{num} attacker{'s' * (num != 1)}" for num in ATTACKERS))
    privacy = Table("ε per step", "ε in total", *(f"each {unit} protected" for unit in UNITS))
    for run in runs:
        first = run.setting
        if first.seed == first.num_attackers == 0 and first.lr != PRIVATE_LR:
            name = first.method + f", lr {first.lr:g}" * (first.lr != LR)
            cells = (cell(runs, replace(first, num_attackers=num)) for num in ATTACKERS)
            votes.add_row(first.partition, name, *cells)
        elif first.seed == 0 and first.protected == "sample":
            cells = (cell(runs, replace(first, protected=unit)) for unit in UNITS)
            privacy.add_row(f"{first.epsilon:g}", f"{run.total_epsilon:.3g}", *cells)
    privacy.add_row("not private", "", *[cell(runs, WITHOUT_PRIVACY)] * len(UNITS))
    return {"workers": votes} | ({"privacy": privacy} if privacy.row_count > 1 else {})


def main() -> None:
    """Train, print the tables and keep the numbers."""
    parser = arguments(
        "StochasticSignStrategy with non-IID workers, attackers, weighted votes and privacy.",
        "stochastic_sign_workers",
        quick="three runs, on scikit-learn's digits",
        seeds=3,
    )
    help_text = f"folder with the IDX files of Fashion-MNIST (default: {idx.DEBIAN_FOLDER})"
    parser.add_argument("--data", default=idx.DEBIAN_FOLDER, metavar="DIR", help=help_text)
    options = parser.parse_args()
    folder = None if options.quick else options.data
    try:
        load(folder)
    except InputError as error:
        raise SystemExit(str(error)) from None
    torch.set_num_threads(1)
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", "`vote_weights`|.*does not have many workers")
    jobs = [replace(each, seed=seed) for seed in range(options.seeds) for each in settings()]
    jobs = list(quick_settings()) if options.quick else jobs
    # Without a thread, whose locks forked ranks would copy.
    runs = [train(folder, job) for job in track(jobs, transient=True, auto_refresh=False)]
    options.output.mkdir(parents=True, exist_ok=True)
    for name, table in tables(runs).items():
        Console(width=120).print(table)
        save_table(options.output / f"stochastic_sign_{name}.md", table)
    numbers = ",\n".join(json.dumps(asdict(run)) for run in runs)
    (options.output / "stochastic_sign_workers.json").write_text(f"[{numbers}]\n", encoding="utf-8")
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
