"""The plot of a run: losses above, accuracies below."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Mapping
from io import BytesIO
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd.report.drawing import MAX_LABEL, as_label, drawable, label_steps, quiet
from lightning_sgd.report.series import Series, thin
from lightning_sgd.report.summary import is_accuracy, is_loss, is_test, moving_average, summarise

if TYPE_CHECKING:
    from matplotlib.axes import Axes

PANELS: dict[str, Callable[[str], bool]] = {"loss": is_loss, "accuracy": is_accuracy}
COLOURS = {"train": "#6699cc", "val": "#004488", "test": "#bb5566"}
MAX_CURVES = 12
"""Maximum number of curves per panel."""
MAX_POINTS = 2000
"""Maximum number of points per curve. More would exceed the image resolution."""
FEW = 40  # so many points are marked one by one; more are the noisy losses of single batches, and are averaged


def can_plot(metrics: Mapping[str, Series]) -> bool:
    """Tell whether there is a loss or an accuracy."""
    return any(belongs(name) for name in metrics for belongs in PANELS.values())


def draw_plot(metrics: Mapping[str, Series], title: str) -> bytes:
    """Draw losses and accuracies over the optimizer steps, as a PNG."""
    from matplotlib.figure import Figure

    panels = {label: choose(metrics, belongs) for label, belongs in PANELS.items()}
    panels = {label: chosen for label, chosen in panels.items() if chosen}
    heading = "\n".join(map(as_label, textwrap.wrap(title, MAX_LABEL)))
    height = 0.8 + 0.2 * heading.count("\n") + 2.6 * len(panels)
    figure = Figure(figsize=(7.5, height), dpi=150, layout="constrained")
    figure.suptitle(heading, fontsize=10, x=0.02, horizontalalignment="left")
    all_axes = figure.subplots(len(panels), squeeze=False, sharex=True)[:, 0]
    for axes, (label, chosen) in zip(all_axes, panels.items(), strict=True):
        _draw_panel(axes, label, chosen)
    label_steps(all_axes[-1])
    figure.align_ylabels()
    file = BytesIO()
    with quiet():
        figure.savefig(file)
    return file.getvalue()


def choose(metrics: Mapping[str, Series], belongs: Callable[[str], bool]) -> dict[str, Series]:
    """Choose the metrics of one panel, in the order training, validation, test, others."""
    splits = list(COLOURS)
    order = {name: splits.index(_split(name)) if _split(name) in splits else 3 for name in metrics}
    return {name: metrics[name] for name in sorted(order, key=order.__getitem__) if belongs(name)}


def _split(name: str) -> str:
    """Take ``val`` from ``val/loss`` or ``val_loss``."""
    return name.replace("_", "/").partition("/")[0]


def _draw_panel(axes: Axes, label: str, metrics: Mapping[str, Series]) -> None:
    shown = dict(list(metrics.items())[:MAX_CURVES])
    for name, series in shown.items():
        if is_test(name):
            _draw_result(axes, name, series)
        else:
            _draw_curve(axes, name, series)
    values = np.concatenate([drawable(series.values) for series in shown.values()])
    values = values[np.isfinite(values)]
    if label == "loss" and len(values) and values.min() > 0:
        _make_logarithmic(axes, float(values.max()) / float(values.min()))
    axes.set_ylabel(label)
    if len(shown) < len(metrics):
        axes.set_title(f"{len(shown)} of {len(metrics):,} curves", loc="right", fontsize=8)
    axes.grid(alpha=0.25, linewidth=0.6)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=8)


def _make_logarithmic(axes: Axes, span: float) -> None:
    """Make an axis logarithmic, with ticks in plain numbers, also between powers of ten if those are few."""
    from matplotlib.ticker import LogLocator

    axes.set_yscale("log")
    axes.yaxis.set_major_formatter("{x:g}")
    if span < 100:
        axes.yaxis.set_minor_locator(LogLocator(subs=(2, 5)))
        axes.yaxis.set_minor_formatter("{x:g}")


def _draw_curve(axes: Axes, name: str, series: Series) -> None:
    colour = COLOURS.get(_split(name))
    label = as_label(name)
    values = drawable(series.values)
    if len(series) <= FEW:
        summary = summarise(series)
        best = summary.highest if is_accuracy(name) else summary.lowest
        label = f"{label}, best {best.value:.4g}" if best else f"{label}, all NaN"
        axes.plot(series.steps, values, color=colour, marker="o", markersize=3, label=label)
        return
    window = 2 * (len(series) // FEW) + 1
    thinned = thin(Series(series.steps, values), MAX_POINTS)
    places = np.unique(np.linspace(0, len(series) - 1, MAX_POINTS).astype(np.int64))
    smooth = moving_average(values, window, places)
    raw = axes.plot(thinned.steps, thinned.values, color=colour, linewidth=0.6, alpha=0.5)
    label = f"{label}, moving average of {window}"
    axes.plot(series.steps[places], smooth, color=raw[0].get_color(), label=label)


def _draw_result(axes: Axes, name: str, series: Series) -> None:
    """Draw the test result, one number, as a line across the panel."""
    (value,) = drawable(series.values[-1:]).tolist()
    colour = COLOURS["test"]
    label = f"{as_label(name)} {series.values[-1]:.4g}"
    axes.axhline(value, color=colour, linewidth=1, linestyle=(0, (4, 3)), label=label)
