"""The loss and bytes of Local SGD relative to DDP's, for every model of the studies."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from lightning_sgd._claims.record import of_study

if TYPE_CHECKING:
    from gains import Results

HEADER = (
    "Model",
    "Uncompressed",
    "`int2`",
    "`int1`",
    "`int2`, uncompensated",
    "Fewer bytes: `int2`, `int1`",
)
SETTINGS = ("uncompressed", "int2", "int1", "int2, uncompensated")
TRANSFORMERS = {"Small transformer": "text_strategies", "distilgpt2": "distilgpt2"}


def ratios(results: Results, setting: str, key: str = "test") -> dict[str, float]:
    """Return the mean of a field over that of DDP, for each model that ran with a setting."""
    found = {}
    for model, study in (*TRANSFORMERS.items(), ("", "other_models")):
        for run in results.studies[study]["runs"]:
            name = model or run["method"].partition(";")[0]
            if run["method"] in {f"Local SGD, {setting}, compensated", f"{name}; {setting}"}:
                ratio = of_study(run["method"], key) / of_study(run["control"], key)
                found[name] = results(study, ratio)
    return found


def percent(ratio: float) -> str:
    """Format a ratio as a relative difference."""
    return f"{ratio - 1:+.1%}".replace("-", "−")


def rows(results: Results) -> Iterator[list[str]]:
    """Yield a row per model."""
    losses = [ratios(results, setting) for setting in SETTINGS]
    sent = [ratios(results, setting, "bytes_per_step") for setting in ("int2", "int1")]
    for model in sent[0]:
        cells = (percent(each[model]) if model in each else "–" for each in losses)
        yield [model, *cells, ", ".join(f"{1 / each[model]:.0f}×" for each in sent)]
