"""``lightning-sgd report``: find, summarise, print and plot one run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from lightning_sgd._run.finding import full_text, sentences
from lightning_sgd._system.terminal import console as terminal
from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import ReportError, write_file
from lightning_sgd.report.findings import Findings, damaged_files, read_findings
from lightning_sgd.report.page import Run, page
from lightning_sgd.report.plot import can_plot, draw_plot
from lightning_sgd.report.replicas import choose_run, replica_name
from lightning_sgd.report.sources import RunLog, find_runs, read_run
from lightning_sgd.report.summary import describe_run, describe_settings
from lightning_sgd.report.tables import (
    comparison,
    differences,
    events_table,
    metrics_table,
    replicas_table,
    results_panel,
    run_labels,
    settings_table,
)

if TYPE_CHECKING:
    from rich.console import Console

PLOT = "report.png"
PAGE = "report.html"
MAX_OTHERS = 5
"""Maximum number of other runs to list."""


def report(run: str | Path, console: Console | None = None) -> None:
    """Print a summary of a run, and save a plot and an HTML report next to its metrics.

    Supports Lightning's ``CSVLogger``, TensorBoard event files, MLflow's file store and SQLite database, and the
    local logs of Weights & Biases.

    Args:
        run: The run folder, or a parent folder, in which case the most recent run is used. Of the replicas of
            an elastic run, the one with the longest uninterrupted log is used.
        console: Where to print; the terminal by default.

    Raises:
        ReportError: If there is no run to report on, or its folder cannot be written.
    """
    runs = find_runs(Path(run))
    log, replicas = choose_run(runs)
    settings = describe_run(log.config)
    findings, skipped = _findings(log)
    notes = [*_notes(log, runs, "the longest current log" if replicas else "the newest"), *skipped]
    # Everything is written before anything is printed: a report that fails is one sentence.
    lines = [*_where(log, settings, findings, skipped), *(f"note     {note}" for note in notes)]
    console = console or terminal()
    for part in (
        settings_table(settings),
        metrics_table(log.metrics),
        events_table(findings.events),
        replicas_table(replicas),
        results_panel(log.metrics),
    ):
        if part is not None:
            console.print(part)
    _print(console, [*_messages(findings), *lines])


def compare(runs: Sequence[str | Path], console: Console | None = None) -> None:
    """Print runs side by side: the settings in which they differ, and their metrics.

    Args:
        runs: Folders as for :func:`report`.
        console: Where to print; the terminal by default.

    Raises:
        ReportError: If a folder contains no run.
    """
    logs = [choose_run(find_runs(Path(run)))[0] for run in runs]
    console = console or terminal()
    names = run_labels([log.folder for log in logs])
    settings = [describe_settings(log.config) for log in logs]
    for table in (differences(names, settings), comparison(names, [log.metrics for log in logs])):
        if table is not None:
            console.print(table)
    for name, log in zip(names, logs, strict=True):
        _print(console, [f"{name}: {log.folder}", *(f"note     {note}" for note in log.notes)])


def renew_page(folder: Path) -> str:
    """Regenerate a run's HTML report. Return its path, or the reason it was skipped."""
    log = read_run(folder)
    return _page(log, describe_run(log.config), *_findings(log))


def _print(console: Console, lines: Sequence[str]) -> None:
    for line in lines:
        console.print(printable(line), markup=False, highlight=False, soft_wrap=True)


def _findings(log: RunLog) -> tuple[Findings, list[str]]:
    """Read the findings of a run, or say in a note why they are skipped."""
    try:
        findings = read_findings(log.folder)
        damaged = [printable(file.name) for file in damaged_files(log.folder)]
    except ReportError as error:
        return Findings(), [f"skipped: {error}"]
    return findings, [f"skipped: {name} is empty or malformed" for name in damaged]


def _messages(findings: Findings) -> list[str]:
    """Return a line for each finding, warnings first, and the start message of each plug-in without one."""
    lines = [unfinished] if (unfinished := findings.describe_unfinished()) else []
    entries = findings.in_order()
    for entry in entries:
        mark = "warning:" if entry.finding.severity == "warning" else ""
        lines.append(sentences(f"{entry.plugin}:", mark, full_text([entry.finding]), entry.note))
    listed = {entry.plugin for entry in entries}
    for name, messages in findings.plugins.items():
        if name not in listed and messages.get("start"):
            lines.append(f"{name}: {messages['start']}")
    return lines


def _notes(log: RunLog, runs: list[Path], choice: str) -> list[str]:
    """Say which run was chosen among several, and what is unusual in its files."""
    if len(runs) == 1:
        return list(log.notes)
    others = [run for run in runs if run not in (log.folder, log.source.parent)]
    names = ", ".join(map(str, others[:MAX_OTHERS]))
    more = f" and {len(others) - MAX_OTHERS} more" if len(others) > MAX_OTHERS else ""
    return [
        f"showing {log.folder}, {choice} of {len(runs)} runs; pass a folder to select another: {names}{more}",
        *log.notes,
    ]


def _where(
    log: RunLog, settings: Mapping[str, str], findings: Findings, skipped: list[str]
) -> list[str]:
    """Make one line per file of the report."""
    return [
        f"metrics  {log.source if log.metrics else 'none'}",
        f"config   {log.config_file or 'none was saved'}",
        f"plot     {_plot(log)}",
        f"report   {_page(log, settings, findings, skipped)}",
    ]


def _plot(log: RunLog) -> str:
    """Save the plot. Return its path, or the reason it was skipped."""
    if not log.metrics:
        return "none: no metrics were read"
    if not can_plot(log.metrics):
        return "none: no loss or accuracy was logged"
    title = _title(log.config) or log.name
    try:
        image = draw_plot(log.metrics, title)
    except ModuleNotFoundError:
        return "none: install matplotlib with `pip install 'lightning-sgd[report]'`"
    write_file(log.folder / PLOT, image)
    return str(log.folder / PLOT)


def _page(log: RunLog, settings: Mapping[str, str], findings: Findings, skipped: list[str]) -> str:
    """Save the HTML report. Return its path, or the reason it was skipped."""
    notes = [*log.notes, *skipped]
    title = _title(log.config)
    name = replica_name(log.folder) or log.name
    run = Run(log.folder, title, log.metrics, settings, log.config_text, findings, notes, name)
    try:
        text = page(run)
    except ModuleNotFoundError:
        return "none: install matplotlib and Jinja2 with `pip install 'lightning-sgd[report]'`"
    write_file(log.folder / PAGE, text.encode("utf-8", "replace"))
    return str(log.folder / PAGE)


def _title(config: Mapping[str, object]) -> str:
    """Make a title that begins with the optimizer and its settings: runs are compared by it."""
    settings = describe_run(config, is_brief=True)
    words = [settings[name] for name in ("optimizer", "scheduler", "strategy") if name in settings]
    return ", ".join(words)
