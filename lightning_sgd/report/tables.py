"""The report in the terminal."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from pathlib import Path, PurePath
from typing import TYPE_CHECKING

from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from lightning_sgd._system.terminal import Name, printable
from lightning_sgd.report.events import event_table
from lightning_sgd.report.summary import (
    Summary,
    is_accuracy,
    is_loss,
    is_test,
    shortened,
    summarise,
)

if TYPE_CHECKING:
    from lightning_sgd.report.findings import Event
    from lightning_sgd.report.replicas import ReplicaLog
    from lightning_sgd.report.series import Series

MAX_ROWS = 60
"""Maximum number of metrics shown in the terminal."""
MAX_EVENTS = 20
VERSION = re.compile(r"version_[0-9]+")


def settings_table(settings: Mapping[str, str]) -> Table:
    """Make a table with name and value of each setting."""
    table = Table(box=None, show_header=False, padding=(0, 2, 0, 0))
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    for name, value in settings.items():
        table.add_row(Text(name), Text(value))
    return table


def metrics_table(metrics: Mapping[str, Series]) -> Table | None:
    """Make a table of first, best and last value of each metric but those of the test set; ``None`` if there is none.

    A best value is shown where a direction is known. Of many metrics the losses and accuracies come before the others,
    and the caption says how many are left out.
    """
    names = [name for name in metrics if not is_test(name)]
    shown = _most_important(names)
    best = ("Best", "at step") if any(map(_has_direction, shown)) else ()
    table = Table(header_style="bold")
    table.add_column("Metric", style="cyan")
    for heading in ("First", *best, "Last"):
        table.add_column(heading, justify="right", no_wrap=True)
    for name in shown:
        summary = summarise(metrics[name])
        values = _best(name, summary) if best else ()
        table.add_row(Name(name), _number(summary.first), *values, _number(summary.last))
    if len(shown) < len(names):
        table.caption = f"{len(names) - len(shown):,} more metrics are in the HTML report"
    return table if table.row_count else None


def events_table(events: Sequence[Event]) -> Table | None:
    """Make a table of the latest joins and losses of replicas; ``None`` if there are none."""
    if not events:
        return None
    shown = event_table(events, MAX_EVENTS)
    table = Table(title=shown.title, caption=shown.caption, header_style="bold")
    for heading in shown.headings:
        is_number = heading in {"Step", "Replica"}
        table.add_column(heading, justify="right" if is_number else "left", overflow="fold")
    for row in shown.rows:
        table.add_row(*map(Text, row))
    return table


def replicas_table(logs: Sequence[ReplicaLog]) -> Table | None:
    """Make a table of the steps that each replica has logged since its latest start; ``None`` without replicas."""
    table = Table(header_style="bold")
    table.add_column("Latest log of each replica", style="cyan")
    for heading in ("First step", "Last step"):
        table.add_column(heading, justify="right", no_wrap=True)
    for log in logs:
        name = f"{log.folder.parent.name}/{log.folder.name}"
        table.add_row(Name(name), str(log.first_step), str(log.last_step))
    return table if logs else None


def run_labels(folders: Sequence[Path]) -> list[str]:
    """Label runs by the fewest consecutive path components that tell them apart.

    Of equally short choices, names are preferred to Lightning's ``version_<k>``, and then the innermost.

    Example:
        >>> run_labels([Path("/runs/sgd/version_0"), Path("/runs/adam/version_3")])
        ['sgd', 'adam']
    """
    paths = [folder.resolve().parts[::-1] for folder in folders]
    depth = max(map(len, paths))
    for width in range(1, depth + 1):
        windows = ([path[start : start + width] for path in paths] for start in range(depth))
        distinct = [each for each in windows if all(each) and len(set(each)) == len(set(paths))]
        if distinct:
            break
    chosen = min(distinct, key=lambda each: all(VERSION.fullmatch(x[-1]) for x in each))
    return [printable(PurePath(*reversed(parts)).as_posix()) for parts in chosen]


def comparison(names: Sequence[str], runs: Sequence[Mapping[str, Series]]) -> Table | None:
    """Make a table with a column for each run: the best value of losses and accuracies, the last one of others."""
    table = Table(header_style="bold")
    table.add_column("Metric", style="cyan")
    table.add_column("Value")
    for name in names:
        table.add_column(Name(name), justify="right")
    known = dict.fromkeys(metric for metrics in runs for metric in metrics)
    shown = _most_important(known)
    for metric in shown:
        kind = "last" if is_test(metric) else _direction(metric)
        values = [_value(kind, metrics[metric]) if metric in metrics else None for metrics in runs]
        cells = ["–" if value is None else _number(value) for value in values]
        table.add_row(Name(metric), kind, *cells)
    if len(shown) < len(known):
        table.caption = f"{len(known) - len(shown):,} more metrics are in the HTML reports"
    return table if table.row_count else None


def differences(names: Sequence[str], settings: Sequence[Mapping[str, str]]) -> Table | None:
    """Make a table of the settings that are not the same in all runs; ``None`` if there is none."""
    table = Table(header_style="bold")
    table.add_column("Setting", no_wrap=True)
    for name in names:
        table.add_column(Name(name), overflow="fold")
    for key in dict.fromkeys(key for one in settings for key in one):
        values = [one.get(key, "–") for one in settings]
        if len(set(values)) > 1:
            table.add_row(Text(key), *map(Text, _from_first_difference(values)))
    return table if table.row_count else None


def _from_first_difference(texts: Sequence[str]) -> Sequence[str]:
    """Shorten long descriptions, so that they begin with the class in which they differ."""
    if all(shortened(text) == text for text in texts):
        return texts
    columns = zip(*texts, strict=False)
    common = list(takewhile(lambda letters: len(set(letters)) == 1, columns))
    start = texts[0].rfind("), ", 0, len(common))
    return [shortened(text if start < 0 else f"…{text[start + 1 :]}") for text in texts]


def _most_important(names: Iterable[str]) -> list[str]:
    """Choose what a terminal can show, losses and accuracies first, sorted by name."""
    return sorted(sorted(names, key=lambda name: not _has_direction(name))[:MAX_ROWS])


def _has_direction(name: str) -> bool:
    return is_loss(name) or is_accuracy(name)


def _direction(name: str) -> str:
    if is_accuracy(name):
        return "highest"
    return "lowest" if is_loss(name) else "last"


def _value(kind: str, series: Series) -> float | None:
    summary = summarise(series)
    if kind == "last":
        return summary.last
    extreme = summary.lowest if kind == "lowest" else summary.highest
    return None if extreme is None else extreme.value


def results_panel(metrics: Mapping[str, Series]) -> Panel | None:
    """Show the last value of each metric of the test set; ``None`` if the run was not tested."""
    results = {name: float(series.values[-1]) for name, series in metrics.items() if is_test(name)}
    if not results:
        return None
    table = Table.grid(padding=(0, 3))
    for name, value in results.items():
        table.add_row(Text(name), Text(_number(value), style="bold green"))
    return Panel(table, title="Test set", title_align="left", expand=False)


def _best(name: str, summary: Summary) -> tuple[str, str]:
    """Find the best value and its step."""
    best = None
    if is_accuracy(name):
        best = summary.highest
    elif is_loss(name):
        best = summary.lowest
    if best is None:
        return "–", "–"
    return _number(best.value), str(best.step)


def _number(value: float) -> str:
    return f"{value:.4g}"
