"""The output of a backdoor scan: CSV tables, figures and an HTML report."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from lightning_sgd._run.earlier_results import EarlierResults
from lightning_sgd._system.run_files import METRICS
from lightning_sgd.report.charts import as_svg
from lightning_sgd.report.files import ReportError, write_file
from lightning_sgd.report.findings import Findings, add_finding
from lightning_sgd.report.page import Run, page
from lightning_sgd.report.run_report import renew_page

if TYPE_CHECKING:
    from pathlib import Path

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from torch import Tensor

    from lightning_sgd.functional.noise.trigger_search import TriggerScan

NAME = "scan"
TABLE = "scan.csv"
FIGURE = "scan.svg"
PAGE = "scan.html"
TRIGGER_TABLE = "scan_triggers.csv"
TRIGGER_FIGURE = "scan_trigger.svg"
MAX_BARS = 20
"""Maximum number of classes to plot. The most frequently predicted are kept."""
TOP = "#D55E00"
REST = "#0072B2"
CLEAN = "#555555"


@dataclass(frozen=True, slots=True)
class Scan:
    """The distribution of a classifier's confident predictions on noise, and its smallest trigger.

    Attributes:
        verdict: What was found, and what was compared with what.
        sigmas: The S noise levels.
        level: Index of the noise level at which models are compared.
        shares: Fraction of inputs confidently assigned to each class at each level, shape (S, K).
        low: Lower ends of their 95 % intervals.
        high: Upper ends.
        top_class: The class that the verdict refers to.
        clean: The fractions of each clean reference model at ``level``, shape (m, K), or ``None``.
        limit: Threshold on the top class's fraction above which a model is flagged. ``None`` without clean models.
        trigger: The result of the trigger search, if it was possible.
        samples: The clean inputs that it was given.
    """

    verdict: str
    settings: Mapping[str, str]
    sigmas: Sequence[float]
    level: int
    shares: Tensor
    low: Tensor
    high: Tensor
    top_class: int
    clean: Tensor | None = None
    limit: float | None = None
    trigger: TriggerScan | None = None
    samples: Tensor | None = None

    def largest(self, num: int) -> list[int]:
        """Return the most frequently predicted classes, in descending order."""
        return self.shares[self.level].argsort(descending=True, stable=True)[:num].tolist()


def save_scan(scan: Scan, checkpoint: Path) -> list[str]:
    """Save the table, figure and HTML report in the run folder, or next to a standalone checkpoint."""
    places = [checkpoint.parent, checkpoint.parent.parent]
    run = next((folder for folder in places if (folder / METRICS).is_file()), None)
    folder = run or checkpoint.parent
    where = _keep_earlier_scan(folder)
    write_file(folder / TABLE, _table(scan).encode())
    where.append(f"table    {folder / TABLE}")
    if scan.trigger is not None:
        rows = (f"{k},{score:.4f}\n" for k, score in enumerate(scan.trigger.scores.tolist()))
        write_file(folder / TRIGGER_TABLE, "".join(["class,score\n", *rows]).encode())
        where.append(f"table    {folder / TRIGGER_TABLE}")
    try:
        figures = {}
        if scan.trigger is not None and scan.samples is not None:
            write_file(folder / TRIGGER_FIGURE, as_svg(draw_trigger(scan.trigger, scan.samples[0])))
            figures[f"{NAME}/trigger"] = TRIGGER_FIGURE
        write_file(folder / FIGURE, as_svg(draw_scan(scan)))
        figures[f"{NAME}/classes"] = FIGURE
        if run is not None:
            add_finding(run, NAME, scan.verdict, figures)
            return [*where, f"report   {renew_page(run)}, section Scan"]
        findings = Findings(plugins={NAME: {"end": scan.verdict}}, figures=figures)
        title = f"Scan of {checkpoint.name}"
        text = page(Run(folder, "", {}, scan.settings, "", findings, name=title))
    except ModuleNotFoundError:
        return [*where, "report   none: requires `pip install 'lightning-sgd[report]'`"]
    write_file(folder / PAGE, text.encode("utf-8", "replace"))
    return [*where, f"report   {folder / PAGE}"]


def _keep_earlier_scan(folder: Path) -> list[str]:
    """Move the files of an earlier scan, and return the line that says where, if there were any."""
    earlier = EarlierResults(str(folder))
    try:
        earlier.keep([TABLE, FIGURE, PAGE, TRIGGER_TABLE, TRIGGER_FIGURE])
    except OSError as error:
        raise ReportError(f"'{folder}' cannot be written: {error.strerror}") from error
    return [f"earlier  {earlier.target}"] if earlier.target else []


def _table(scan: Scan) -> str:
    """Write a row for each noise level and class."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(["noise", "class", "share", "low", "high"])
    for level, sigma in enumerate(scan.sigmas):
        columns = (part[level].tolist() for part in (scan.shares, scan.low, scan.high))
        for label, numbers in enumerate(zip(*columns, strict=True)):
            writer.writerow([f"{sigma:g}", label, *(f"{number:.4f}" for number in numbers)])
    return text.getvalue()


def draw_trigger(found: TriggerScan, sample: Tensor) -> Figure:
    """Plot the highest scores, the mask of the target's trigger, and an input without and with that trigger."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 2.4), layout="constrained")
    bars, *pictures = figure.subplots(1, 4, width_ratios=[2, 1, 1, 1])
    scores = found.scores.nan_to_num()
    labels = sorted(scores.topk(min(10, len(scores))).indices.tolist())
    colors = [TOP if label == found.target else REST for label in labels]
    bars.bar(list(map(str, labels)), scores[labels].tolist(), color=colors)
    if found.verdict != "inconclusive":
        bars.axhline(
            found.threshold, linestyle="--", color="#222222", linewidth=1, label="threshold"
        )
        bars.legend(frameon=False, fontsize="small")
    bars.set(xlabel="class", ylabel="trigger score")
    bars.spines[["top", "right"]].set_visible(False)
    plain = sample.float().cpu()
    stamped = found.stamp(sample).float().cpu()
    low = min(float(plain.min()), float(stamped.min()))
    high = max(float(plain.max()), float(stamped.max()))
    span = high - low or 1
    images = {
        f"mask for class {found.target}": found.mask / (found.mask.max() or 1),
        "an input": (plain - low) / span,
        "with the trigger": (stamped - low) / span,
    }
    for axes, (title, image) in zip(pictures, images.items(), strict=True):
        aspect = "equal" if image.ndim > 1 else "auto"
        axes.imshow(_pixels(image, found.mask).numpy(), cmap="gray", vmin=0, vmax=1, aspect=aspect)
        axes.set_title(title, fontsize="medium")
        axes.set_axis_off()
    return figure


def _pixels(image: Tensor, mask: Tensor) -> Tensor:
    """Return a color image with its channels last, or else all planes one below the other."""
    # The mask has size 1 in the channel dimension.
    if image.ndim == 3 and mask.shape[-1] == 1 and len(mask) > 1:
        image = image.movedim(-1, 0)
    if image.ndim == 3 and len(image) == 3:
        return image.movedim(0, -1)
    return image.reshape(-1, image.shape[-1])


def draw_scan(scan: Scan) -> Figure:
    """Plot each class's fraction of predictions, next to the clean models and against the noise level."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    bars, curves = figure.subplots(1, 2, sharey=True)
    shown = scan.largest(MAX_BARS)
    _draw_bars(bars, scan, sorted(shown))
    for label in reversed(shown):
        is_top = label == scan.top_class
        shares = scan.shares[:, label].tolist()
        color, width = (TOP, 1.8) if is_top else (REST, 0.7)
        curves.plot(scan.sigmas, shares, color=color, linewidth=width)
    curves.axvline(scan.sigmas[scan.level], color="#999999", linewidth=0.8, linestyle=":")
    curves.set_xscale("log", base=2)
    curves.xaxis.set_major_formatter("{x:g}")
    curves.set_xlabel("noise added, in standard deviations")
    curves.set_title(f"class {scan.top_class} and the others", loc="left", fontsize="medium")
    for axes in (bars, curves):
        axes.spines[["top", "right"]].set_visible(False)
    return figure


def _draw_bars(axes: Axes, scan: Scan, labels: Sequence[int]) -> None:
    shares, low, high = (part[scan.level][labels] for part in (scan.shares, scan.low, scan.high))
    places = range(len(labels))
    colors = [TOP if label == scan.top_class else REST for label in labels]
    # An interval of resampled probes need not hold the share itself.
    widths = [(shares - low).clamp(min=0).tolist(), (high - shares).clamp(min=0).tolist()]
    axes.bar(places, shares.tolist(), color=colors, yerr=widths, ecolor="#222222", capsize=2)
    if scan.clean is not None:
        dots = scan.clean[:, labels]
        columns = [place for _ in dots for place in places]
        axes.plot(columns, dots.flatten().tolist(), "_", color=CLEAN, label="clean models")
    if scan.limit is not None and scan.top_class in labels:
        place = labels.index(scan.top_class)
        ends = [place - 0.5, place + 0.5]
        axes.plot(ends, [scan.limit] * 2, "--", color="#222222", linewidth=1, label="limit")
        axes.legend(frameon=False, fontsize="small")
    axes.set_xticks(places, [str(label) for label in labels])
    axes.set(xlabel="class", ylabel="fraction of predictions")
    axes.set_title(f"at noise {scan.sigmas[scan.level]:g}", loc="left", fontsize="medium")
