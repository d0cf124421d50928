"""The loss of Local SGD with ``int2`` on skewed data, with and without its two corrections."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from few_bits import percent

from lightning_sgd._claims.record import of_study

if TYPE_CHECKING:
    from gains import Results

STUDY = "skewed_data"
HEADER = (
    "`lr_compensation`",
    "`drift_correction`",
    "MLP, learning rate 0.008",
    "MLP, learning rate 0.016",
    "CNN",
    "Fewer bytes, MLP",
)
SETTINGS = {
    "int2": ("off", "off"),
    "int2, compensated": ("on", "off"),
    "int2, drift correction": ("off", "on"),
    "int2, compensated, drift correction": ("on", "on"),
}


def ratio(results: Results, method: str, key: str = "test") -> float:
    """Return the mean of a field over that of the method's control."""
    control = next(x["control"] for x in results.studies[STUDY]["runs"] if x["method"] == method)
    return results(STUDY, of_study(method, key) / of_study(control, key))


def rows(results: Results) -> Iterator[list[str]]:
    """Yield a row per setting."""
    for setting, switches in SETTINGS.items():
        under_sgd = setting.replace(", compensated", "")  # which has no effect there
        methods = f"MLP; {setting}", f"MLP at 0.016; {setting}", f"CNN; {under_sgd}"
        losses = (percent(ratio(results, method)) for method in methods)
        yield [*switches, *losses, f"{1 / ratio(results, methods[0], 'bytes_per_step'):.0f}×"]
