"""The loss and bytes of the strategies on skewed data, and the step at which they began to correct the drift."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from strategy_losses import factor, percent, ratio

if TYPE_CHECKING:
    from strategy_losses import Results

STUDY = "skewed_data"
MODELS = ("MLP", "GRU")
HEADER = (
    "Strategy",
    *MODELS,
    "Fewer bytes: MLP, GRU",
    "Corrected from step: MLP",
    "Corrected from step: GRU",
)
STRATEGIES = {
    "local_sgd": "local_sgd",
    "local_sgd_int2": "local_sgd_int2",
    "overlap_local_sgd": "overlap_local_sgd",
    "gossip_pga": "gossip_pga",
    "byzantine": "byzantine",
    "uncorrected": "LocalSGDStrategy(drift_correction=False)",
}
"""The name, by the setting's name in the study."""


def losses(results: Results, setting: str) -> list[str]:
    """Format the gap to DDP's loss on each model."""
    return [percent(ratio(results, STUDY, f"{model}; {setting}")) for model in MODELS]


def fewer_bytes(results: Results, method: str) -> str:
    """Format the factor by which a method sends less than DDP."""
    return factor(1 / ratio(results, STUDY, method, "bytes_per_step")) + "×"


def _starts(results: Results, method: str) -> str:
    runs = results.studies[STUDY]["runs"]
    steps = (run["corrected from step"] for run in runs if run["method"] == method)
    return ", ".join(f"{step:.0f}" for step in steps if step is not None) or "–"


def rows(results: Results) -> Iterator[list[str]]:
    """Yield a row per strategy."""
    for setting, name in STRATEGIES.items():
        methods = [f"{model}; {setting}" for model in MODELS]
        fewer = ", ".join(fewer_bytes(results, method) for method in methods)
        starts = (_starts(results, method) for method in methods)
        yield [f"`{name}`", *losses(results, setting), fewer, *starts]
