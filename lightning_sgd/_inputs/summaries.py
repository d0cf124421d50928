"""Find the rows that a spreadsheet has below its data: totals, averages, counts and the like."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from lightning_sgd._inputs.notation import MARKS, Numbers, is_number
from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line

if TYPE_CHECKING:
    from lightning_sgd._inputs.cells import Cells

STATISTICS: dict[str, Callable[[Numbers], Any]] = {
    "(?:grand |sub)?total[se]?(?: g[eé]n[eé]ral)?|sum|summe|gesamt(?:summe|ergebnis)?|totaal|somme|suma"
    "|итого|合计|合計": np.sum,
    "average|avg|mean|mittelwert|durchschnitt|moyenne|promedio|gemiddelde|среднее|平均": np.mean,
    "median": np.median,
    "count|anzahl": len,
    "min(?:imum)?": np.min,
    "max(?:imum)?": np.max,
    r"std|st(?:d|andard)?\.? ?dev(?:iation)?": partial(np.std, ddof=1),
}
"""The statistic that each label announces."""
LABEL = re.compile(
    "(?:" + "|".join(f"({labels})" for labels in STATISTICS) + r")\.?(?: ?\(.*\))? ?:?",
    re.IGNORECASE,
)
MAX_SUMMARY_ROWS = 10


class Summary(NamedTuple):
    """A row that is labelled as a summary. It has gaps if it lacks a cell that the first row has."""

    label: str
    statistic: Callable[[Numbers], Any]
    has_gaps: bool


def count_data_rows(columns: Sequence[Cells], place: Callable[[int], str]) -> int:
    """Count the rows above the summary rows. Raise if a row could be a summary or data."""
    num_rows = len(columns[0])
    found = _labelled_rows(columns)
    remedy = "Remove totals, subtotals and other summaries. If the row is data, move it up."
    for row, summary in found.items():
        others = [below for below in range(row, num_rows) if below not in found]
        if _summarizes(columns, row, summary):
            if others:
                got = Words(f"{summary.label!r} in {place(row)} and other rows below it")
                expect(False, "path", "a table that ends with its summary rows", got, remedy)
            labels = ", ".join(repr(found[below].label) for below in range(row, num_rows))
            warn_at_user_line(
                f"Every row from {place(row)} on is skipped because it is a total or another summary: {labels}."
            )
            return row
        if not others:
            got = Words(f"{summary.label!r} with other values in {place(row)}")
            # Max may be a name and Average a rating.
            may_be_data = summary.statistic is not np.sum and not summary.has_gaps
            expect(may_be_data, "path", "a table whose summary rows match its data", got, remedy)
            warn_at_user_line(
                f"{summary.label!r} in {place(row)} does not match the rows above and is read as data. "
                "Remove the row if it is a summary."
            )
    return num_rows


def _labelled_rows(columns: Sequence[Cells]) -> dict[int, Summary]:
    """Find the labels in the last rows, except for categories that happen to have such a name."""
    found: dict[int, Summary] = {}
    stop = len(columns[0])
    start = min(max(2, stop - MAX_SUMMARY_ROWS), stop)
    rows = zip(*(cells.slice(start, stop) for cells in columns), strict=True)
    for row, written in enumerate(rows, start):
        for cells, cell in zip(columns, written, strict=True):
            if match := LABEL.fullmatch(cell.strip()):
                statistic = list(STATISTICS.values())[(match.lastindex or 0) - 1]
                blank = (
                    each for each, text in zip(columns, written, strict=True) if not text.strip()
                )
                has_gaps = any(each.slice(0, 1)[0].strip() for each in blank)
                # With gaps, a repeated Total is a subtotal.
                if (statistic is np.sum and has_gaps) or cells.count(cell) == 1:
                    found[row] = Summary(match[0], statistic, has_gaps)
                    break
    return found


def _summarizes(columns: Sequence[Cells], row: int, summary: Summary) -> bool:
    """Return whether a row's numbers are its statistic of the rows above."""
    numeric = (cells for cells in columns if is_number(cells.slice(row, row + 1)[0]))
    matches = (_matches(cells, row, summary) for cells in numeric)
    known = [match for match in matches if match is not None]
    # A total row may average some columns, whereas a row of data often has the maximum of one.
    return any(known) and (summary.statistic is np.sum or all(known))


def _matches(cells: Cells, row: int, summary: Summary) -> bool | None:
    """Compare a cell with the statistic, up to the rounding of displayed values. ``None`` means no evidence."""
    readings = map(cells.parsed_with, MARKS) if cells.parsed.is_ambiguous else [cells.parsed]
    for values in (reading.by_row() for reading in readings):
        shown = values[row]
        above = values[:row][np.isfinite(values[:row])]
        if len(above) < 2:
            return None
        exact = float(summary.statistic(above))
        if math.isclose(shown, exact, rel_tol=1e-3) or shown in [round(exact, n) for n in range(5)]:
            return True if shown else None
    return False
