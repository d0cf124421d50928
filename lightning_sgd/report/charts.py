"""Small SVG charts embedded in the HTML report."""

from __future__ import annotations

import base64
import io
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from lightning_sgd.report.drawing import as_label, drawable, label_steps, quiet
from lightning_sgd.report.files import MAX_FIGURE, ReportError, read_binary
from lightning_sgd.report.series import Series, thin

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from lightning_sgd.report.sections import Panel

FEW = 8
"""Maximum number of legend entries. With more curves, only the first and last are labeled."""

MAX_CURVES = 40
"""Maximum number of curves per chart, sampled evenly."""
MAX_POINTS = 4000
"""Maximum number of points over all curves of a chart, which is about 400 pixels wide."""

WIDTH, HEIGHT = 4.6, 2.7
"""In inches; on a phone a chart is shown almost at this size."""

COUNTS = ("elastic/replicas", "elastic/failed_attempts")
"""Metrics that are drawn as steps, on an axis of integers from zero."""

TYPES = {".svg": "image/svg+xml", ".png": "image/png"}


def draw(panel: Panel) -> str:
    """Plot a panel against optimizer steps and return it as a data URL."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH, HEIGHT))
    # As a constrained layout would find, for half of the time.
    axes = figure.subplots(gridspec_kw={"left": 0.14, "right": 0.97, "bottom": 0.16, "top": 0.9})
    _draw_curves(axes, panel)
    if panel.main and panel.error is not None:
        _draw_band(axes, panel.curves[panel.main], panel.error)
    if panel.title in COUNTS:
        _draw_as_count(axes)
    axes.set_title(as_label(panel.title), loc="left", fontsize="medium")
    label_steps(axes, fontsize="small")
    axes.tick_params(labelsize="small")
    axes.grid(alpha=0.25, linewidth=0.6)
    axes.spines[["top", "right"]].set_visible(False)
    rest = len(panel.curves) - bool(panel.main)
    if rest > MAX_CURVES:
        axes.set_title(f"{MAX_CURVES} of {rest:,} curves", loc="right", fontsize=7)
    if len(panel.curves) > 1:
        axes.legend(frameon=False, fontsize=7)
    return _data(as_svg(figure), TYPES[".svg"])


def _draw_curves(axes: Axes, panel: Panel) -> None:
    rest = spread([name for name in panel.curves if name != panel.main], MAX_CURVES)
    limit = max(60, MAX_POINTS // (len(rest) + 1))
    for name, colour, label in _styles(rest):
        series = _thinned(panel.curves[name], limit)
        marker = "." if len(series) == 1 else ""
        axes.plot(
            series.steps, series.values, color=colour, linewidth=0.9, marker=marker, label=label
        )
    if panel.main:
        series = _thinned(panel.curves[panel.main], limit)
        is_short = len(series) <= 30
        label = "mean" if rest else as_label(panel.main)
        axes.plot(
            series.steps,
            series.values,
            color="#004488",
            linewidth=1.8,
            marker="o" if is_short else "",
            markersize=3,
            label=label,
        )


def _draw_as_count(axes: Axes) -> None:
    for line in axes.lines:
        line.set(drawstyle="steps-post", marker="")
    axes.update_datalim([(0, 0)], updatex=False)
    axes.autoscale_view()
    axes.locator_params(axis="y", integer=True)


def spread(names: Sequence[str], limit: int) -> Sequence[str]:
    """Select evenly spaced names, including the first and the last.

    Example:
        >>> spread("abcdefg", 3)
        ['a', 'd', 'g']
    """
    if len(names) <= limit:
        return names
    return [names[place * (len(names) - 1) // (limit - 1)] for place in range(limit)]


def _thinned(series: Series, limit: int) -> Series:
    return thin(Series(series.steps, drawable(series.values)), limit)


def _styles(names: Sequence[str]) -> Iterator[tuple[str, object, str]]:
    """Choose colours from dark to bright, in the order of the names; the bright end of the map is too pale."""
    from matplotlib import colormaps

    colours = colormaps["viridis"]
    for index, name in enumerate(names):
        place = 0.9 * index / max(1, len(names) - 1)
        is_named = len(names) <= FEW or index in (0, len(names) - 1)
        yield name, colours(place), as_label(name) if is_named else "_nolegend_"


def _draw_band(axes: Axes, centre: Series, error: Series) -> None:
    centre = _thinned(centre, MAX_POINTS // 2)
    widths = dict(zip(error.steps.tolist(), drawable(error.values).tolist(), strict=True))
    known = [
        (step, value - widths[step], value + widths[step])
        for step, value in zip(centre.steps.tolist(), centre.values.tolist(), strict=True)
        if math.isfinite(widths.get(step, math.nan))
    ]
    if known:
        steps, low, high = zip(*known, strict=True)
        axes.fill_between(steps, low, high, color="#004488", alpha=0.15, linewidth=0)


def as_svg(figure: Figure) -> bytes:
    """Render a figure as deterministic SVG."""
    from matplotlib import rc_context

    file = io.BytesIO()
    # Letters as letters: half of the size. Without a date, and with a salt, equal runs give equal pages.
    with quiet(), rc_context({"svg.fonttype": "none", "svg.hashsalt": "lightning-sgd"}):
        figure.savefig(file, format="svg", metadata={"Date": None})
    return file.getvalue()


def embedded(folder: Path, file: str) -> str | None:
    """Return a plug-in's saved figure as a data URL, or ``None`` if it is not in the run folder.

    The file is looked for in the folder of the run by its name, because a run can be moved, and then by its path.
    """
    for path in (folder / Path(file).name, folder / file):
        if path.suffix in TYPES:
            with suppress(OSError, ReportError, ValueError):
                return _data(read_binary(path, MAX_FIGURE, folder), TYPES[path.suffix])
    return None


def _data(content: bytes, media_type: str) -> str:
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"
