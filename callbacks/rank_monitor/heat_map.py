"""Draw the heat map of a rank monitor: weight matrices by time."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor

from lightning_sgd.callbacks._monitoring.layer_names import elide, shorten_names

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STEM = "rank_heat_map"
MAX_LABELS = 60
"""matplotlib lays out every label anew: with 3000 of them a figure took a minute."""
ROW_HEIGHT = 0.28
"""Inches per row and label."""
CHARACTER_WIDTH = 0.07
"""Inches per character of a label."""
PANEL_WIDTH = 2.8
MAX_VECTOR_CELLS = 2000
"""An SVG holds one path per cell: of 10,000 matrices at 20 times it took 84 s and 39 MB."""


class Panel(NamedTuple):
    """Values of shape (times, matrices), and those of them that are drawn dark and bright."""

    title: str
    unit: str
    times: Sequence[int]
    values: Tensor
    limits: tuple[float, float] = (0, 1)


def draw_heat_map(
    title: str,
    names: Sequence[str],
    times: Sequence[int],
    shares: Tensor,
    notes: Sequence[str] = (),
    others: Sequence[Panel] = (),
) -> Figure:
    """Draw one row per matrix, from rank 0 (dark) to its maximum rank (bright), with at most ``MAX_LABELS`` labels.

    Args:
        title: What the colours show.
        names: Names of the matrices, first on top.
        times: Optimizer steps of the measurements.
        shares: Fraction of the maximum rank, shape (times, matrices); NaN leaves a cell blank.
        notes: A text to the right of each row.
        others: Further panels with the same rows.
    """
    from matplotlib.figure import Figure
    from matplotlib.ticker import MaxNLocator

    pattern, labels = shorten_names(names)
    height = 1.6 + ROW_HEIGHT * min(max(2, len(names)), MAX_LABELS)
    width = 6.5 + CHARACTER_WIDTH * max(map(len, labels)) + PANEL_WIDTH * len(others)
    figure = Figure(figsize=(width, height), layout="constrained")
    heading = "Weights" if others else ""
    panels = Panel(heading, "fraction of max. rank", times, shares), *others
    widths = [2] + [1] * len(others)
    (all_axes,) = figure.subplots(1, len(panels), squeeze=False, width_ratios=widths)
    rows = [index - 0.5 for index in range(len(names) + 1)]
    for axes, (name, unit, steps, values, (dark, bright)) in zip(all_axes, panels, strict=True):
        # Each step shows the nearest measurement, so that the axis ends at the last one.
        middles = [(before + after) / 2 for before, after in pairwise(steps)]
        edges = [steps[0], *middles, steps[-1]] if middles else [steps[0] - 0.5, steps[0] + 0.5]
        colormap = "cividis_r" if dark > bright else "cividis"
        image = axes.pcolormesh(edges, rows, values.T.numpy(), cmap=colormap)
        image.set_clim(sorted((dark, bright)))
        image.set_rasterized(shares.numel() * len(panels) > MAX_VECTOR_CELLS)
        axes.xaxis.set_major_locator(
            MaxNLocator("auto", integer=True, steps=[1, 2, 5], min_n_ticks=1)
        )
        axes.set(xlabel="optimizer step", yticks=[], ylim=(rows[-1], rows[0]))
        axes.set_title(name, fontsize="medium")
        figure.colorbar(image, ax=axes, label=unit, aspect=6 * height)
    axes = all_axes[0]
    stride = -(-len(names) // MAX_LABELS)
    ticks = range(0, len(names), stride)
    axes.set_yticks(ticks, [_literal(label) for label in labels[::stride]])
    if notes:
        axes.secondary_yaxis("right").set_ticks(ticks, notes[::stride])
    if stride > 1:
        axes.set_ylabel(f"{len(names):,} matrices, {len(ticks)} of them named")
    heading = title if pattern == "*" else f"{title}\n{elide(pattern, 80)}"
    figure.suptitle(_literal(heading), x=0.01, ha="left", fontsize="medium")
    return figure


def _literal(text: str) -> str:
    """Escape ``$``, which would begin a formula."""
    return text.replace("$", r"\$")
