"""The ablation of the GrowNet paper on two small synthetic datasets.

- ``friedman1``: 2000 rows, 10 columns, noise of variance 1, a regression. Root mean squared error, for a target of
  variance 1. First order is the same as second order here.
- ``hastie``: 6000 rows, 10 columns, two classes. Area under the ROC curve.

Of each set, 30 % is for the test, and 15 % of the rest for validation. Every variant has the settings of the full
method but for one. A run that was interrupted continues where it stopped.

    python examples/reproductions/grownet_ablation.py
"""

from __future__ import annotations

import json
import logging
import time
import warnings
from dataclasses import asdict, dataclass
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from _shared import arguments, markdown
from lightning.pytorch import Trainer
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, TensorDataset

from lightning_sgd import GrowNet

if TYPE_CHECKING:
    from pathlib import Path

SETS: dict[str, dict[str, Any]] = {
    "friedman1": {"loss": "squared_error", "batch_size": 64, "epochs": 2},
    "hastie": {"loss": "binary_logistic", "batch_size": 128, "epochs": 1},
}
VARIANTS: dict[str, dict[str, Any]] = {
    "full": {},
    "first order": {"order": 1},
    "constant rate 0.1": {"boost_rate": 0.1},
    "no stacking": {"stack": False},
    "corrective step every 5": {"correct_every_n_learners": 5},
    "no corrective step": {"correct_every_n_learners": 0},
    "full, no normalisation": {"norm": "none"},
}
TREES = "HistGradientBoosting"


@dataclass(frozen=True)
class Run:
    """One model.

    Attributes:
        data: Name of the set.
        variant: What differs from the full method.
        seed: Of data, split, weights and batches.
        metric: On the test rows: an error for ``friedman1``, an area for ``hastie``.
        train_loss: Final loss on the training rows.
        num_learners: How many the best stage had.
        seconds: Of the training.
    """

    data: str
    variant: str
    seed: int
    metric: float
    train_loss: float
    num_learners: int
    seconds: float


def load(data: str, seed: int) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
    """Make a set, standardise it by its training rows, and split it into training, validation and test."""
    from sklearn.datasets import make_friedman1, make_hastie_10_2

    if data == "friedman1":
        x, y = make_friedman1(2000, n_features=10, noise=1.0, random_state=seed)
    else:
        x, y = make_hastie_10_2(6000, random_state=seed)
        y = (y > 0).astype(float)
    num_test, num_val = int(0.3 * len(y)), int(0.15 * 0.7 * len(y))
    train = slice(num_test + num_val, None)
    x = (x - x[train].mean(axis=0)) / x[train].std(axis=0)
    if data == "friedman1":
        y = (y - y[train].mean()) / y[train].std()
    columns = [torch.from_numpy(column.astype(np.float32)) for column in (x, y)]
    parts = (train, slice(num_test, num_test + num_val), slice(num_test))
    ours, val, test = ([column[part] for column in columns] for part in parts)
    return ours, val, test


def score(data: str, scores: Tensor, y: Tensor) -> float:
    """Compute the metric of a set."""
    from sklearn.metrics import roc_auc_score

    if data == "friedman1":
        return float((scores - y).square().mean().sqrt())
    return float(roc_auc_score(y.numpy(), scores.numpy()))


def train(data: str, variant: str, seed: int, num_learners: int) -> Run:
    """Train one variant."""
    settings = SETS[data]
    ours, val, test = load(data, seed)
    order = RandomSampler(ours[0], generator=torch.Generator().manual_seed(seed))
    batches = BatchSampler(order, settings["batch_size"], drop_last=True)
    model = GrowNet(
        in_features=10,
        num_learners=num_learners,
        hidden_size=16,
        loss=settings["loss"],
        num_learner_epochs=settings["epochs"],
        num_corrective_epochs=settings["epochs"],
        patience=None,
        seed=seed,
        **VARIANTS[variant],
    )
    model.fit_initial_score(ours[1])
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=model.total_epochs,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    start = time.perf_counter()
    # Whole batches at once; a loader that stacks rows takes longer than a step.
    trainer.fit(
        model,
        DataLoader(TensorDataset(*ours), batch_size=None, sampler=batches),
        DataLoader(TensorDataset(*val), batch_size=None, sampler=[slice(None)]),
    )
    seconds = time.perf_counter() - start
    model.eval()
    with torch.no_grad():
        metric = score(data, model(test[0])[:, 0], test[1])
        loss = model.loss.task_loss(model(ours[0]), ours[1]).item()
    return Run(data, variant, seed, metric, loss, model.num_fitted, seconds)


def train_trees(data: str, seed: int) -> Run:
    """Train the gradient boosting of scikit-learn with its defaults, on training and validation rows."""
    from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor

    ours, val, test = load(data, seed)
    x, y = (torch.cat([a, b]).numpy() for a, b in zip(ours, val, strict=True))
    is_regression = data == "friedman1"
    kind = HistGradientBoostingRegressor if is_regression else HistGradientBoostingClassifier
    start = time.perf_counter()
    trees = kind(random_state=seed).fit(x, y)
    seconds = time.perf_counter() - start
    inputs = test[0].numpy()
    scores = trees.predict(inputs) if is_regression else trees.decision_function(inputs)
    metric = score(data, torch.from_numpy(scores).float(), test[1])
    return Run(data, TREES, seed, metric, float("nan"), trees.n_iter_, seconds)


def run_all(path: Path, num_seeds: int, num_learners: int) -> list[Run]:
    """Train everything that the file does not hold yet, and write it after every run."""
    runs = (
        [Run(**run) for run in json.loads(path.read_text(encoding="utf-8"))]
        if path.exists()
        else []
    )
    done = {(run.data, run.variant, run.seed) for run in runs}
    for seed in range(num_seeds):
        for data in SETS:
            for variant in (*VARIANTS, TREES):
                is_same = (data, variant) == ("friedman1", "first order")
                if is_same or (data, variant, seed) in done:
                    continue
                is_tree = variant == TREES
                run = (
                    train_trees(data, seed) if is_tree else train(data, variant, seed, num_learners)
                )
                runs.append(run)
                path.write_text(
                    json.dumps([asdict(run) for run in runs], indent=1) + "\n", encoding="utf-8"
                )
    return runs


def tabulate(runs: list[Run]) -> Table:
    """Show mean and standard deviation over the seeds."""
    table = Table()
    for heading in (
        "variant",
        "friedman1: RMSE",
        "loss",
        "learners",
        "hastie: AUC",
        "loss",
        "learners",
    ):
        table.add_column(heading, justify="left" if heading == "variant" else "right")
    for variant in (*VARIANTS, TREES):
        cells = []
        for data in SETS:
            found = [run for run in runs if (run.data, run.variant) == (data, variant)]
            if not found:
                cells += ["as full", "", ""]
                continue
            metrics = [run.metric for run in found]
            spread = f" ± {stdev(metrics):.4f}" if len(metrics) > 1 else ""
            loss = fmean(run.train_loss for run in found)
            cells += [
                f"{fmean(metrics):.4f}{spread}",
                "" if variant == TREES else f"{loss:.3f}",
                f"{fmean(run.num_learners for run in found):.0f}",
            ]
        table.add_row(variant, *cells)
    return table


def main() -> None:
    """Run everything and write one table."""
    parser = arguments(__doc__ or "", "grownet_ablation", quick="one seed, two learners", seeds=3)
    args = parser.parse_args()
    warnings.filterwarnings("ignore", module="lightning")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    args.output.mkdir(parents=True, exist_ok=True)
    path = args.output / f"grownet_ablation{'_quick' * args.quick}.json"
    runs = run_all(path, 1 if args.quick else args.seeds, 2 if args.quick else 20)
    table = tabulate(runs)
    (args.output / "grownet_ablation.md").write_text(markdown(table), encoding="utf-8")
    Console().print(table)


if __name__ == "__main__":
    main()
