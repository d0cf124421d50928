"""The HTML report of a run: a single self-contained file."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from lightning_sgd._run.finding import capitalized, inline_action, sentences
from lightning_sgd.report.charts import MAX_POINTS, draw, embedded
from lightning_sgd.report.events import event_table
from lightning_sgd.report.findings import Entry, Findings
from lightning_sgd.report.samples import sample_table
from lightning_sgd.report.sections import Section, constant, in_words, others, panels, sections
from lightning_sgd.report.series import Series
from lightning_sgd.report.summary import is_accuracy, is_loss, is_test, summarise

TEMPLATE = "page.html.jinja"
PATH = re.compile(r"(?<=: )(?:[^:]*/)?(?P<name>[\w-]+\.(?P<kind>png|svg|md|csv))\b")
"""Path of a file that a plug-in has written."""
MAX_CHARTS = 16
"""Maximum number of charts per section. The section's table lists all metrics."""
MAX_EVENTS = 1000


@dataclass(frozen=True, slots=True)
class Run:
    """The input of an HTML report.

    Attributes:
        config: Text of the configuration; empty if it was not saved.
        findings: Plug-in messages and versions. Empty if none were saved.
        name: Heading of the page; by default the name of the folder.
    """

    folder: Path
    title: str
    metrics: Mapping[str, Series]
    settings: Mapping[str, str]
    config: str
    findings: Findings
    notes: Sequence[str] = ()
    name: str = ""


@dataclass(frozen=True, slots=True)
class Picture:
    """An image.

    Attributes:
        address: Data URL.
    """

    text: str
    address: str
    wide: bool = False


@dataclass(frozen=True, slots=True)
class Gallery:
    """Pictures, and a sentence about those that are left out."""

    pictures: list[Picture]
    left_out: str = ""


@dataclass(frozen=True, slots=True)
class Row:
    """A metric in a table, in text."""

    name: str
    first: str
    low: str
    high: str
    last: str


@dataclass(frozen=True, slots=True)
class Piece:
    """A piece of a sentence.

    Attributes:
        address: Link target. Empty for plain text.
        is_code: Whether they are the name of a setting.
    """

    text: str
    address: str = ""
    is_code: bool = False


@dataclass(frozen=True, slots=True)
class Part:
    """A section of the page, with everything that it shows."""

    anchor: str
    title: str
    purpose: str
    start: str
    has_ended: bool
    gallery: Gallery
    constants: list[tuple[str, str]]
    rows: list[Row]
    samples: Sequence[Sequence[str]] = ()


@dataclass(frozen=True, slots=True)
class Card:
    """A finding at the top of the page.

    Attributes:
        severity: Empty for a message that was stored only as text.
    """

    anchor: str
    title: str
    severity: str
    code: str
    summary: list[Piece]
    action: list[Piece]
    details: list[Piece]


def page(run: Run) -> str:
    """Render the HTML report."""
    import jinja2

    found = sections(run.metrics, run.findings)
    rest = others(run.metrics, found)
    curves = {key: rest[key] for key in rest if _is_course(key)}
    tests = {key: series for key, series in rest.items() if is_test(key)}
    more = {key: rest[key] for key in rest if key not in curves and key not in tests}
    parts = [_part(section, run.folder) for section in found]
    with_figure = {part.anchor for part in parts if any(x.wide for x in part.gallery.pictures)}
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template(TEMPLATE).render(
        run=run,
        name=run.name or run.folder.resolve().name,
        parts=parts,
        cards=[_card(x, run.folder, x.plugin in with_figure) for x in run.findings.in_order()],
        results=[(key, _number(float(series.values[-1]))) for key, series in tests.items()],
        events=event_table(run.findings.events, MAX_EVENTS),
        course=_charts(curves),
        course_rows=_rows(curves),
        more=_charts(more),
        more_constants=_constants(more),
        more_rows=_rows(more),
    )


def _is_course(key: str) -> bool:
    return (is_loss(key) or is_accuracy(key)) and not is_test(key)


def _part(section: Section, folder: Path) -> Part:
    figures = {key: embedded(folder, file) for key, file in section.figures.items()}
    pictures = [Picture(key, address, wide=True) for key, address in figures.items() if address]
    missing = [key for key, address in figures.items() if address is None]
    charts = _charts(section.metrics)
    has_samples = section.class_name == "HardSampleMonitor"
    samples, problem = sample_table(folder, section.suffix) if has_samples else ([], "")
    left_out = f"{charts.left_out} {problem}".strip()
    if missing:
        left_out += f" Figures missing from the run folder: {', '.join(missing)}."
    return Part(
        anchor=section.plugin,
        title=section.title,
        purpose=section.purpose,
        start=section.start,
        has_ended=bool(section.end),
        gallery=Gallery([*pictures, *charts.pictures], left_out.strip()),
        constants=_constants(section.metrics),
        rows=_rows(section.metrics),
        samples=samples,
    )


def _card(entry: Entry, folder: Path, has_figure: bool) -> Card:
    finding = entry.finding
    linked = partial(_linked, anchor=entry.plugin, folder=folder, has_figure=has_figure)
    return Card(
        anchor=entry.plugin,
        title=in_words(entry.plugin),
        severity=finding.severity if entry.has_severity else "",
        code=finding.code,
        summary=linked(capitalized(finding.summary)),
        action=linked(inline_action(finding)),
        details=linked(sentences(finding.details, entry.note)),
    )


def _linked(sentence: str, anchor: str, folder: Path, has_figure: bool) -> list[Piece]:
    """Replace paths by links: to the section where the figure is shown, or to the file beside the page."""
    pieces: list[Piece] = []
    end = 0
    for path in PATH.finditer(sentence):
        name = path["name"]
        if not (folder / name).is_file():
            continue
        # A figure is saved as PNG and as SVG, of which the page holds one.
        is_shown = path["kind"] in {"png", "svg"} and has_figure
        pieces += _with_code(sentence[end : path.start()])
        pieces.append(Piece(name, f"#{anchor}" if is_shown else quote(name)))
        end = path.end()
    return [piece for piece in (*pieces, *_with_code(sentence[end:])) if piece.text]


def _with_code(text: str) -> list[Piece]:
    """Find what stands between backticks."""
    return [Piece(part, is_code=place % 2 == 1) for place, part in enumerate(text.split("`"))]


def _charts(metrics: Mapping[str, Series]) -> Gallery:
    found = panels(metrics)
    drawn = found[:MAX_CHARTS]
    left_out = ""
    if len(drawn) < len(found):
        left_out = (
            f"Showing the first {len(drawn)} of {len(found):,} charts by name; the table lists all."
        )
    if any(len(series) > MAX_POINTS for panel in drawn for series in panel.curves.values()):
        left_out += f" Curves of more than {MAX_POINTS:,} values show the minimum and maximum of each interval."
    return Gallery([Picture(panel.title, draw(panel)) for panel in drawn], left_out.strip())


def _constants(metrics: Mapping[str, Series]) -> list[tuple[str, str]]:
    values = {key: constant(series) for key, series in metrics.items()}
    return [(key, _number(value)) for key, value in values.items() if value is not None]


def _rows(metrics: Mapping[str, Series]) -> list[Row]:
    return [_row(key, series) for key, series in metrics.items()]


def _row(key: str, series: Series) -> Row:
    summary = summarise(series)
    low, high = (_extreme(value) for value in (summary.lowest, summary.highest))
    return Row(key, _number(summary.first), low, high, _number(summary.last))


def _extreme(extreme: Any) -> str:
    return "–" if extreme is None else f"{_number(extreme.value)} at {extreme.step}"


def _number(value: float) -> str:
    return f"{value:.4g}"
