"""Compare GrowNet with boosted trees and a tuned MLP of the same size: quality, fit time and prediction throughput.

GrowNet and the trees have their defaults. The MLP has two hidden layers and as many parameters as the GrowNet of the
same seed ended with; its step size and weight decay are chosen on the validation rows of the first seed. A seed decides
on synthetic data, on the 30 % of rows for the test, and on the models. Both networks hold out a tenth of the other rows
for early stopping. Times are CPU seconds of one thread. XGBoost takes part where it is installed.

    python -m benchmarks.grownet
"""

from __future__ import annotations

import copy
import json
import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import product
from statistics import fmean, stdev
from typing import Any, Literal, TypeAlias

import torch
from rich.table import Table
from sklearn import datasets, ensemble, metrics
from sklearn.model_selection import train_test_split
from sklearn.preprocessing import LabelEncoder, StandardScaler
from threadpoolctl import threadpool_limits
from torch import nn

from benchmarks._shared import argument_parser, publish
from lightning_sgd.estimators import GrowNetClassifier, GrowNetRegressor

Metric: TypeAlias = Literal["RMSE", "AUC", "accuracy"]

SYNTHETIC = {
    "friedman1": partial(datasets.make_friedman1, 2000, noise=1.0),
    "hastie": partial(datasets.make_hastie_10_2, 6000),
    # 100,000 rows are left beside those of the test.
    "100k × 30": partial(datasets.make_friedman1, 142_858, n_features=30, noise=1.0),
}
TABLES: dict[str, Metric] = {
    "friedman1": "RMSE",
    "hastie": "AUC",
    "digits": "accuracy",
    "breast_cancer": "AUC",
    "diabetes": "RMSE",
    "wine": "accuracy",
    "100k × 30": "RMSE",
}
GRID = list(product((1e-3, 3e-3, 1e-2), (0.01, 1.0)))
"""Step sizes and weight decays of the MLP."""
MAX_EPOCHS, PATIENCE = 200, 10
PREDICTED_ROWS = 20_000


class MLP:
    """Two hidden layers with ReLU, trained by AdamW; it returns to the epoch with the smallest validation loss."""

    def __init__(self, num_parameters: int, lr: float, weight_decay: float, seed: int) -> None:
        self.num_parameters, self.seed = num_parameters, seed
        self.make_optimizer = partial(
            torch.optim.AdamW, lr=lr, weight_decay=weight_decay, fused=True
        )
        self.val_loss = math.inf

    def fit(self, X: Any, y: Any) -> MLP:
        """Train on numbers, or on classes that are numbered from 0 on."""
        torch.manual_seed(self.seed)
        self.is_regression = y.dtype.kind == "f"
        loss = nn.MSELoss() if self.is_regression else nn.CrossEntropyLoss()
        net = self._build(X.shape[1], 1 if self.is_regression else int(y.max()) + 1)
        parts = train_test_split(X, y, test_size=0.1, random_state=self.seed)
        x, x_val, y, y_val = map(torch.from_numpy, parts)
        optimizer, best_epoch = self.make_optimizer(net.parameters()), 0
        for epoch in range(MAX_EPOCHS):
            for rows in torch.randperm(len(x)).split(64 if len(x) < 10_000 else 512):
                optimizer.zero_grad()
                loss(net(x[rows]).squeeze(1), y[rows]).backward()
                optimizer.step()
            val_loss = loss(net(x_val).squeeze(1), y_val).item()
            if val_loss < self.val_loss:
                self.val_loss, best_epoch = val_loss, epoch
                self.net = copy.deepcopy(net).requires_grad_(False)
            if epoch - best_epoch >= PATIENCE:
                break
        return self

    def _build(self, num_inputs: int, num_outputs: int) -> nn.Module:
        half = (num_inputs + num_outputs + 2) / 2  # parameters ≈ width² + 2 · half · width
        width = round(math.sqrt(half**2 + self.num_parameters) - half)
        hidden = nn.Linear(num_inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()
        return nn.Sequential(*hidden, nn.Linear(width, num_outputs))

    def predict(self, X: Any) -> Any:
        """Predict numbers or classes."""
        scores = self.net(torch.from_numpy(X)).numpy()
        return scores[:, 0] if self.is_regression else scores.argmax(axis=1)

    def predict_proba(self, X: Any) -> Any:
        """Compute the probability of each class."""
        return self.net(torch.from_numpy(X)).double().softmax(dim=1).numpy()


def load(table: str, seed: int) -> list[Any]:
    """Make inputs and targets for training and test, standardised by the rows for training."""
    if table in SYNTHETIC:
        X, y = SYNTHETIC[table](random_state=seed)
    else:
        X, y = getattr(datasets, f"load_{table}")(return_X_y=True)
    X, X_test, y, y_test = train_test_split(X, y, test_size=0.3, random_state=seed)
    inputs = [StandardScaler().fit(X).transform(part).astype("float32") for part in (X, X_test)]
    if TABLES[table] == "RMSE":
        return inputs + [((part - y.mean()) / y.std()).astype("float32") for part in (y, y_test)]
    return inputs + [LabelEncoder().fit(y).transform(part) for part in (y, y_test)]


def measure(model: Any, metric: Metric, data: list[Any]) -> dict[str, float]:
    """Train one model, test it, and time both."""
    X, X_test, y, y_test = data
    many = X_test.take(range(PREDICTED_ROWS), axis=0, mode="wrap")
    start = time.process_time()
    model.fit(X, y)
    fitted = time.process_time()
    model.predict(many)
    rate = PREDICTED_ROWS / (time.process_time() - fitted)
    if metric == "AUC":
        value = metrics.roc_auc_score(y_test, model.predict_proba(X_test)[:, 1])
    else:
        score = metrics.root_mean_squared_error if metric == "RMSE" else metrics.accuracy_score
        value = score(y_test, model.predict(X_test))
    return {"metric": float(value), "seconds": fitted - start, "rows_per_second": rate}


def compare(table: str, num_seeds: int) -> Iterator[dict[str, Any]]:
    """Measure every model on one table, for each seed."""
    metric = TABLES[table]
    kind = "Regressor" if metric == "RMSE" else "Classifier"
    ours = GrowNetRegressor if metric == "RMSE" else GrowNetClassifier
    trees = {"HistGradientBoosting": getattr(ensemble, f"HistGradientBoosting{kind}")}
    if find_spec("xgboost") is not None:
        trees["XGBoost"] = partial(getattr(import_module("xgboost"), f"XGB{kind}"), n_jobs=1)
    tuned = None
    for seed in range(num_seeds):
        data, run = load(table, seed), {"table": table, "seed": seed}
        grownet = ours(random_state=seed, accelerator="cpu")
        found = measure(grownet, metric, data)
        size = sum(param.numel() for param in grownet.module_.parameters())
        yield {**run, "model": "GrowNet", **found, "learners": grownet.num_learners_, "size": size}
        for name, make in trees.items():
            yield {**run, "model": name, **measure(make(random_state=seed), metric, data)}
        if tuned is None:
            _, tuned = min((MLP(size, *x, seed).fit(data[0], data[2]).val_loss, x) for x in GRID)
        found = measure(MLP(size, *tuned, seed), metric, data)
        yield {**run, "model": "tuned MLP", **found, "lr": tuned[0], "weight_decay": tuned[1]}


def with_error(values: list[float]) -> str:
    """Write the mean and its standard error."""
    error = f" ± {stdev(values) / math.sqrt(len(values)):.4f}" if len(values) > 1 else ""
    return f"{fmean(values):.4f}{error}"


def tabulate(
    runs: list[dict[str, Any]], title: str, key: str, show: Callable[[list[float]], str]
) -> Table:
    """Show one quantity for all tables and models."""
    models = list(dict.fromkeys(run["model"] for run in runs))
    shown = Table(title, *models)
    for table in dict.fromkeys(run["table"] for run in runs):
        found = [run for run in runs if run["table"] == table]
        cells = [show([run[key] for run in found if run["model"] == model]) for model in models]
        shown.add_row(f"{table}, {TABLES[table]}" if key == "metric" else table, *cells)
    return shown


def main() -> None:
    """Compare all on every table."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--seeds", type=int, default=5, help="number of seeds (default: 5)")
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=TABLES, help="default: all")
    args = parser.parse_args()
    torch.set_num_threads(1)
    threadpool_limits(1)
    runs = []
    for table in args.tables:
        for run in compare(table, args.seeds):
            print("{table}, seed {seed}, {model}: {metric:.4f} in {seconds:.1f} s".format(**run))
            runs.append(run)
    title = "thousand rows predicted per second"
    publish(
        args.output,
        tabulate(runs, "test", "metric", with_error),
        tabulate(runs, "fit time, s", "seconds", lambda x: f"{fmean(x):.2f}"),
        tabulate(runs, title, "rows_per_second", lambda x: f"{fmean(x) / 1000:.0f}"),
    )
    if args.output:
        args.output.with_suffix(".json").write_text(json.dumps(runs) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
