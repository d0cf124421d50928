"""Learning to rank on synthetic queries: GrowNet against LightGBM's LambdaRank.

A query has 20 documents of 20 uniform features. Relevance is a noisy utility, cut into five grades. The utility is
either a random cubic polynomial, which favors networks, or a sum of random decision rules, which favors trees.

Each ranker tries four settings on seed 0, chosen by validation NDCG@10. Other seeds draw new utilities and data.

    pip install lightgbm
    python examples/reproductions/grownet_ranking.py --output docs/results
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from statistics import fmean, stdev
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from _shared import arguments, save_table
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from lightning_sgd import GrowNetRanker

Array: TypeAlias = NDArray[Any]
Settings: TypeAlias = dict[str, Any]

NUM_DOCUMENTS, NUM_FEATURES, NUM_TERMS, NOISE = 20, 20, 40, 0.3
NUM_QUERIES = (400, 200, 1000)
"""For training, validation and testing."""
GRADES = (0.5, 0.8, 0.93, 0.98)
"""Quantiles of the utility at which the relevance rises; most documents are irrelevant, as in web search."""
UTILITIES = ("polynomial", "rules")
GRIDS: dict[str, list[Settings]] = {
    "GrowNet": [{"lr": lr, "hidden_size": size} for lr in (0.005, 0.02) for size in (16, 64)],
    "LambdaRank": [{"learning_rate": lr, "num_leaves": n} for lr in (0.03, 0.1) for n in (8, 31)],
}


class Queries(NamedTuple):
    """Features, relevance and query of each document; the documents of a query are adjacent."""

    x: Array
    y: Array
    group: Array


def make_queries(utility: str, seed: int, sizes: tuple[int, ...] = NUM_QUERIES) -> list[Queries]:
    """Draw a utility, and one set of queries per size."""
    rng = np.random.default_rng(seed)
    features = rng.integers(NUM_FEATURES, size=(NUM_TERMS, 3))
    thresholds, weights = rng.uniform(-0.5, 0.5, features.shape), rng.normal(size=NUM_TERMS)
    is_used = np.arange(3) <= np.arange(NUM_TERMS)[:, None] % 3  # terms of 1, 2 and 3 factors
    x = rng.uniform(-1, 1, (sum(sizes) * NUM_DOCUMENTS, NUM_FEATURES))
    factors = x[:, features] if utility == "polynomial" else x[:, features] > thresholds
    value = np.where(is_used, factors, 1).prod(axis=2) @ weights
    value += NOISE * value.std() * rng.normal(size=len(x))
    columns = x, np.digitize(value, np.quantile(value, GRADES)), np.arange(len(x)) // NUM_DOCUMENTS
    ends = np.cumsum(sizes[:-1]) * NUM_DOCUMENTS
    return [Queries(*part) for part in zip(*(np.split(c, ends) for c in columns), strict=True)]


def ndcg(queries: Queries, scores: Array) -> float:
    """Compute NDCG@10 with gain 2^relevance − 1, over the queries that have a relevant document."""
    from sklearn.metrics import ndcg_score

    gains, scores = (values.reshape(-1, NUM_DOCUMENTS) for values in (2**queries.y - 1, scores))
    has_relevant = gains.any(axis=1)
    return float(ndcg_score(gains[has_relevant], scores[has_relevant], k=10))


def fit_grownet(train: Queries, val: Queries, seed: int, settings: Settings) -> Any:
    """Add up to 40 learners, with early stopping."""
    ranker = GrowNetRanker(accelerator="cpu", random_state=seed, **settings)
    return ranker.fit(train.x, train.y, group=train.group, eval_set=val)


def fit_lambdarank(train: Queries, val: Queries, seed: int, settings: Settings) -> Any:
    """Add up to 3,000 trees, with early stopping."""
    import lightgbm

    train_set, val_set = (
        lightgbm.Dataset(x, y, group=np.unique(group, return_counts=True)[1])
        for x, y, group in (train, val)
    )
    fixed = {"objective": "lambdarank", "eval_at": 10, "num_threads": 1, "verbose": -1}
    stop = lightgbm.early_stopping(200, verbose=False)
    parameters = fixed | settings | {"seed": seed}
    return lightgbm.train(parameters, train_set, 3000, [val_set], callbacks=[stop])


FIT: dict[str, Callable[[Queries, Queries, int, Settings], Any]] = {
    "GrowNet": fit_grownet,
    "LambdaRank": fit_lambdarank,
}


def run(utility: str, method: str, seed: int, settings: Settings) -> dict[str, Any]:
    """Fit one ranker, and score it on the validation and the test queries."""
    train, val, test = make_queries(utility, seed)
    start = time.process_time()
    ranker = FIT[method](train, val, seed, settings)
    row = {"utility": utility, "method": method, "seed": seed, "settings": settings}
    row["seconds"] = round(time.process_time() - start, 1)
    for name, queries in (("validation", val), ("test", test)):
        row[name] = round(ndcg(queries, ranker.predict(queries.x)), 4)
    print(row, flush=True)
    return row


def tune_and_confirm(utility: str, method: str, num_seeds: int) -> Iterator[dict[str, Any]]:
    """Yield the trials of seed 0, then the runs of the best setting."""
    trials = [run(utility, method, 0, settings) for settings in GRIDS[method]]
    yield from (row | {"is_trial": True} for row in trials)
    best = max(trials, key=lambda row: row["validation"])["settings"]
    for seed in range(1, num_seeds + 1):
        yield run(utility, method, seed, best) | {"is_trial": False}


def as_table(rows: list[dict[str, Any]]) -> Table:
    """Show the mean and standard deviation of the confirming seeds."""
    table = Table("utility", "ranker", "tuned", "test NDCG@10", "CPU seconds")
    finals = [row for row in rows if not row["is_trial"]]
    for key in dict.fromkeys((row["utility"], row["method"]) for row in finals):
        own = [row for row in finals if (row["utility"], row["method"]) == key]
        values = [row["test"] for row in own]
        table.add_row(
            *key,
            ", ".join(f"{name} {value}" for name, value in own[0]["settings"].items()),
            f"{fmean(values):.4f}" + (f" ± {stdev(values):.4f}" if len(own) > 1 else ""),
            f"{fmean(row['seconds'] for row in own):.1f}",
        )
    return table


def main() -> None:
    """Tune, confirm, and write one table."""
    parser = arguments(
        __doc__.splitlines()[0], "grownet_ranking", quick="two learners, no LightGBM", seeds=3
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.quick:
        settings = {"num_learners": 2, "num_learner_epochs": 2, "num_corrective_epochs": 2}
        rows = [run("polynomial", "GrowNet", 0, settings) | {"is_trial": False}]
    else:
        # LambdaRank first, so that a missing library fails at once.
        tasks = [(utility, method) for utility in UTILITIES for method in reversed(GRIDS)]
        rows = [row for task in tasks for row in tune_and_confirm(*task, options.seeds)]
    Console().print(as_table(rows))
    options.output.mkdir(parents=True, exist_ok=True)
    save_table(options.output / "grownet_ranking.md", as_table(rows))
    lines = ",\n".join(map(json.dumps, rows))
    (options.output / "grownet_ranking.json").write_text(f"[\n{lines}\n]\n", encoding="utf-8")


if __name__ == "__main__":
    main()
