"""The loss of each strategy relative to DDP's, from the results of the studies."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from lightning_sgd._claims.record import Query, of_study

if TYPE_CHECKING:
    from pathlib import Path

STUDY = "other_models"
MODELS = ("CNN", "LSTM", "MLP", "Factorization", "Regression")
HEADER = ("Strategy", *MODELS, "Fewer bytes")
STRATEGIES = {
    "local_sgd": ("local_sgd", "local_sgd"),
    "local_sgd_int2": ("local_sgd_int2", "local_sgd"),
    "overlap_local_sgd": ("overlap_local_sgd", "overlap_local_sgd"),
    "overlap_local_sgd_int2": ("overlap_local_sgd_int2", "overlap_local_sgd"),
    "gossip_pga": ("gossip_pga", "gossip_pga"),
    "byzantine": ("byzantine", "byzantine"),
    "int1": ('LocalSGDStrategy(compression="int1")', "local_sgd"),
    "anchor": ('OverlapLocalSGDStrategy(outer_optimizer="average")', "overlap_local_sgd"),
    "filter": ('ByzantineStrategy("filter")', "byzantine"),
}
"""The name and the card, by the setting's name in the study."""
EIGHT_HEADER = ("Strategy", "Period", "MLP", "Factorization")
EIGHT_RANKS = {
    "local_sgd": ("`local_sgd`", "2"),
    "local_sgd_int2": ("`local_sgd_int2`", "4"),
}


class Results:
    """The result files of the studies in a folder."""

    def __init__(self, folder: Path) -> None:
        self.studies: dict[str, Any] = {
            file.stem.removeprefix("study_"): json.loads(file.read_text(encoding="utf-8"))
            for file in folder.glob("study_*.json")
        }

    def __call__(self, study: str, query: Query) -> float:
        """Compute a number."""
        return query(self.studies[study])


def percent(ratio: float) -> str:
    """Format a ratio as a relative difference."""
    difference = round(ratio - 1, 3) + 0.0  # no minus sign before a zero
    return f"{difference:+.1%}".replace("-", "−")


def ratio(results: Results, study: str, method: str, key: str = "test") -> float:
    """Return the mean of a field over that of the method's control."""
    control = next(x["control"] for x in results.studies[study]["runs"] if x["method"] == method)
    return results(study, of_study(method, key) / of_study(control, key))


def ratios(results: Results, setting: str, key: str = "test") -> dict[str, float]:
    """Return :func:`ratio` for each model."""
    return {model: ratio(results, STUDY, f"{model}; {setting}", key) for model in MODELS}


def loss_extent(results: Results, setting: str) -> str:
    """Format the lowest and the highest gap over the models."""
    losses = ratios(results, setting).values()
    return f"{percent(min(losses))} to {percent(max(losses))}"


def fewer_bytes(results: Results, setting: str) -> str:
    """Format the range of factors by which a setting sends less than DDP."""
    sent = ratios(results, setting, "bytes_per_step").values()
    ends = dict.fromkeys(factor(1 / x) for x in (max(sent), min(sent)))
    return " to ".join(ends) + "×"


def factor(value: float) -> str:
    """Format a factor with one decimal, or with none from ten on."""
    return f"{value:.1f}" if value < 10 else f"{value:.0f}"


def rows(results: Results) -> Iterator[list[str]]:
    """Yield a row per strategy, with its worst model in bold."""
    for setting, (name, card) in STRATEGIES.items():
        losses = ratios(results, setting).values()
        cells = (f"**{percent(x)}**" if x == max(losses) else percent(x) for x in losses)
        yield [f"[`{name}`](methods/{card}.md)", *cells, fewer_bytes(results, setting)]


def eight_rows(results: Results) -> Iterator[list[str]]:
    """Yield a row per strategy that ran on eight ranks."""
    for setting, titles in EIGHT_RANKS.items():
        methods = (f"{model}, 8 ranks; {setting}" for model in EIGHT_HEADER[2:])
        yield [*titles, *(percent(ratio(results, STUDY, method)) for method in methods)]
