"""Plot the test metric of a study against the bytes that its methods send."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean, stdev
from typing import TYPE_CHECKING

from matplotlib import rc_context
from matplotlib.figure import Figure

from lightning_sgd._system.files import atomic_path
from lightning_sgd.study.design import Study
from lightning_sgd.study.summary import Row, values

if TYPE_CHECKING:
    from pathlib import Path

MARKERS = "osD^vP<>Xhp*"
STYLE = {"svg.hashsalt": "study", "svg.fonttype": "none", "text.parse_math": False}


def plot_traffic(study: Study, runs: Sequence[Row], file: Path) -> None:
    """Draw a point per method. Methods that share a control share a panel, and the control is a line."""
    groups: dict[str, list[str]] = {}
    controls = {method.control for method in study.methods.values()}
    for name, method in study.methods.items():
        if fmean(values(runs, name, "bytes_per_step")) > 0:
            groups.setdefault(name if name in controls else method.control or "", []).append(name)
    with rc_context(STYLE):  # type: ignore[arg-type]  # keys are typed as literals
        height, width = (1, len(groups)) if len(groups) % 2 else (len(groups) // 2, 2)
        figure = Figure(figsize=(4.8 * width, 5 * height), layout="constrained")
        panels = figure.subplots(height, width, sharex=True, sharey=True, squeeze=False).flatten()
        for axes, (control, names) in zip(panels, groups.items(), strict=True):
            for i, name in enumerate(names):
                test = values(runs, name, "test", math.nan)
                is_spread = len(test) > 1 and all(map(math.isfinite, test))
                sent = fmean(values(runs, name, "bytes_per_step")) / 1e3
                error = stdev(test) if is_spread else 0.0
                axes.errorbar(sent, fmean(test), error, fmt=MARKERS[i % len(MARKERS)], label=name)
            if control:
                axes.axhline(fmean(values(runs, control, "test")), color="gray", linewidth=0.5)
            axes.set(xscale="log", xlabel="kB sent per step and rank")
            axes.xaxis.set_major_formatter("{x:g}")
            axes.xaxis.set_minor_formatter("")
            axes.tick_params(labelbottom=True)
            axes.legend(fontsize=8, loc="upper center", bbox_to_anchor=(0.5, -0.2))
        for axes in panels[::width]:
            axes.set_ylabel(study.test_metric)
        with atomic_path(file) as part:
            figure.savefig(part, format="svg", metadata={"Date": None})
