"""The figure of the tangent kernel: what further steps would learn, and whether earlier forecasts were right."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd.callbacks.tangent_kernel_monitor.outlook import Outlook

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLORS = ("#0072B2", "#D55E00")
NUM_POINTS = 120


def draw_outlooks(outlooks: Sequence[Outlook], outcomes: Sequence[Sequence[float]]) -> Figure:
    """Draw what is left after further steps, and what was left between measurements.

    Args:
        outlooks: Those of the first and the last measurement, with a step.
        outcomes: Optimizer step, share left, and the bounds that the measurement before had for it.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    _draw_future(left, outlooks)
    _draw_past(right, outcomes)
    return figure


def _draw_future(axes: Axes, outlooks: Sequence[Outlook]) -> None:
    length = max(outlooks[-1].time, 1)
    steps = np.geomspace(1, 10 * max(length, 10), NUM_POINTS)
    for outlook, color in zip(outlooks, COLORS, strict=False):
        learned = np.array([outlook.learned(step) for step in steps])
        # Where steps are too large the error grows without end.
        high, low = np.clip(1 - learned.T, 0, 2)
        axes.fill_between(steps, low, high, color=color, alpha=0.25, linewidth=0)
        axes.plot(steps, low, color=color, label=f"from step {outlook.time}")
    axes.axvline(length, color="#999999", linewidth=0.8)
    axes.annotate(
        "length of\nthis run",
        (length, 1),
        xycoords=("data", "axes fraction"),
        xytext=(-3, -4),
        textcoords="offset points",
        ha="right",
        va="top",
        fontsize="small",
        color="#666666",
    )
    axes.set(
        xscale="log", xlabel="further steps", ylabel="fraction of the error left", ylim=(0, 1.03)
    )
    axes.set_title("forecast for a fixed kernel", loc="left", fontsize="medium")
    axes.legend(fontsize="small", loc="lower left")


def _draw_past(axes: Axes, outcomes: Sequence[Sequence[float]]) -> None:
    finite = [row for row in outcomes if all(map(math.isfinite, row))]
    if finite:
        times, left, low, high = zip(*finite, strict=True)
        center = np.add(low, high) / 2
        spread = np.subtract(high, low) / 2
        axes.errorbar(
            times, center, spread, color=COLORS[0], marker="_", label="expected", linewidth=1
        )
        axes.plot(times, left, color=COLORS[1], marker="o", markersize=4, label="found")
        axes.set_ylim(0, 1.05 * max(1, *left, *high))
        axes.legend(fontsize="small", loc="lower left")
    axes.set(xlabel="optimizer step", ylabel="fraction of previous residual")
    axes.set_title("forecasts and outcomes", loc="left", fontsize="medium")
