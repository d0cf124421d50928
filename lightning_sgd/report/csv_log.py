"""Reads ``metrics.csv`` by the rules of any table, and places its values at their steps."""

from __future__ import annotations

import re
from array import array
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from lightning_sgd._inputs.cells import Cells, CellWriter
from lightning_sgd._inputs.csv_syntax import (
    PANDAS_INDEX,
    SECOND_HEADER,
    SINGLE_COLUMN,
    CsvFile,
    transposed,
)
from lightning_sgd._inputs.decimal_marks import choose_mark, describe_doubt, shown_marks
from lightning_sgd._inputs.notation import Numbers, Parsed
from lightning_sgd._inputs.summaries import LABEL
from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import ReportError, read_binary
from lightning_sgd.report.series import EPOCH, STEP_NAMES, Series, is_step

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray

MAX_BYTES = 2**30
"""Maximum size of a log, once it is decompressed."""
MAX_LINE = 2**24
MAX_LISTED = 5
LOGGED_NUMBER = re.compile(r"\s*([+-]?(nan|inf|infinity)|0[0-9]+)\s*", re.IGNORECASE)
"""Matches the values of a diverged run and padded steps, which a table takes for missing values and text."""


class Column(NamedTuple):
    """The cells of a column that are not empty, and the line of each. Most cells of a log are empty."""

    lines: NDArray[np.int64]
    cells: Cells


class Values(NamedTuple):
    """The numbers of a column, and the line of each."""

    lines: NDArray[np.int64]
    numbers: Numbers


def read_csv(path: Path, folder: Path | None = None) -> tuple[dict[str, Series], list[str]]:
    """Read all metrics of a log, sorted by name.

    Args:
        path: The file, which may be gzipped.
        folder: If given, reject symlinks that point outside this folder.

    Returns:
        The metrics, and notes on irregularities in the file.
    """
    notes: list[str] = []
    try:
        file = CsvFile(path.name, read_binary(path, MAX_BYTES, folder), errors="replace")
        metrics = _Log(file, notes).metrics()
    except ReportError:
        raise
    except ValueError as error:
        raise ReportError(
            printable(_with_notes(f"'{path}' cannot be read. {error}", notes))
        ) from error
    if not metrics:
        raise ReportError(printable(_with_notes(f"'{path}' contains no metrics.", notes)))
    return metrics, list(map(printable, notes))


def _with_notes(message: str, notes: Sequence[str]) -> str:
    return f"{message} Note that {'; '.join(notes[:MAX_LISTED])}." if notes else message


class _Log:
    """A log, which adds a note on whatever is left out of it or may be misread."""

    def __init__(self, file: CsvFile, notes: list[str]) -> None:
        if max(map(len, file.lines())) > MAX_LINE:
            raise ValueError(f"It has a line of more than {MAX_LINE:,} characters.")
        self.file = file
        self.layout = file.layout()
        self.index_names = self.layout.index_names()
        self.notes = notes
        self.lines = array("q")
        """The line of each row."""
        if "\ufffd".encode() in file.content:
            self.notes.append(f"{file.name} has characters that are not UTF-8: save it as UTF-8")
        if skipped := file.numbers_above(self.layout):
            self._note_rows("rows of numbers above the header are left out", skipped)

    def metrics(self) -> dict[str, Series]:
        """Return the values of each metric in the order of the rows."""
        columns = self._columns()
        values = self._values(columns)
        axis = self._choose_axis(values)
        steps = self._by_line(values[axis])
        self._drop_rows_without_step(steps, axis, columns)
        metrics = {}
        for name in sorted(filter(self._is_metric, values)):
            lines, numbers = values[name]
            has_step = ~np.isnan(steps[lines])
            if has_step.any():
                metrics[name] = Series(steps[lines][has_step], numbers[has_step])
        self._note_gaps_written_as_nan(columns, metrics)
        self._note_shared_columns(columns, metrics)
        return metrics

    def _rows(self) -> Iterator[list[str]]:
        """Yield the rows at the width of the header, which may be repeated."""
        names = self.layout.names
        short = []
        for line, row in self.file.rows(self.layout, allows_short=True):
            if not row[0].isdigit() and self.layout.is_header(row):
                if list(map(str.strip, row)) != names:
                    raise self.file.error("a log with one header", "another", line, SECOND_HEADER)
                continue
            if len(row) < len(names):
                short.append(line)
                row.extend([""] * (len(names) - len(row)))
            self.lines.append(line)
            yield row
        if short:
            self._note_rows("rows with fewer cells than the header may be cut off", short)

    def _columns(self) -> dict[str, Column]:
        names = self._names()
        writers = [CellWriter() for _ in names]
        lines = [array("q") for _ in names]
        for part in transposed(self._rows()):
            part_lines = self.lines[-len(part[0]) :].tolist()
            for index, cells in enumerate(part):
                if filled := list(filter(None, cells)):
                    writers[index].extend(filled)
                    lines[index].extend(compress(part_lines, cells))
        return {
            name: Column(np.asarray(lines[index]), writers[index].pack())
            for index, name in enumerate(names)
        }

    def _names(self) -> list[str]:
        """Return a unique name for each column."""
        counts: Counter[str] = Counter()
        names = []
        for name in map(printable, self.layout.column_names()):
            counts[name] += 1
            if counts[name] > 1 and name.lower() in STEP_NAMES:
                got = f"a second column `{name}`"
                remedy = "Give each log a file of its own."
                raise self.file.error("one log", got, self.layout.header_end, remedy)
            names.append(name if counts[name] == 1 else f"{name} ({counts[name]})")
        if len(counts) < len(names):
            self.notes.append("columns of the same name are numbered")
        return names

    def _values(self, columns: Mapping[str, Column]) -> dict[str, Values]:
        """Read the numbers of each column, without its missing values and text."""
        shown = shown_marks({name: column.cells for name, column in columns.items()})
        values = {}
        texts = []
        for name, (lines, cells) in columns.items():
            parsed = cells.parsed
            if parsed.is_ambiguous:
                mark, is_doubtful = choose_mark(cells, shown.values(), self.layout.delimiter)
                mark = mark or parsed.decimal or "."
                parsed = cells.parsed_with(mark)
                if is_doubtful:
                    self.notes.append(describe_doubt(name, cells, mark))
            numbers, is_number = _with_logged_numbers(cells, parsed)
            values[name] = Values(lines[is_number], numbers[is_number])
            text_rows = [row for row in parsed.invalid_rows().tolist() if not is_number[row]]
            if text_rows and self._is_metric(name):
                (text,) = cells.slice(text_rows[0], text_rows[0] + 1)
                texts.append(f"'{text.strip():.40}' in `{name}`")
        if texts:
            listed = ", ".join(texts[:MAX_LISTED])
            self.notes.append(f"non-numeric values are left out, such as {listed}")
        return values

    def _choose_axis(self, values: Mapping[str, Values]) -> str:
        """Return the column that counts the steps of the whole run, or else the epochs."""
        epochs = _find_columns([EPOCH], values)
        candidates = _find_columns(STEP_NAMES, values)
        for name in candidates:
            if not (epochs and self._starts_over(values, name, epochs[0])):
                return name
        if epochs:
            cause = "there is no `step` column"
            if candidates:
                cause = f"`{candidates[0]}` starts over in each epoch"
            self.notes.append(f"{cause}: the steps that are shown are the values of `{epochs[0]}`")
            return epochs[0]
        remedy = "Name the column that counts the steps or epochs `step` or `epoch`, or add one."
        if len(values) == 1:
            remedy = f"{SINGLE_COLUMN} {remedy}"
        got = f"the header {', '.join(list(values)[:MAX_LISTED]):.200}"
        raise self.file.error("a log with a `step` column", got, self.layout.header_end, remedy)

    def _starts_over(self, values: Mapping[str, Values], step: str, epoch: str) -> bool:
        """Return whether the step of a metric falls where its epoch rises."""
        steps = self._by_line(values[step])
        epochs = self._by_line(values[epoch])
        for name in filter(self._is_metric, values):
            lines = values[name].lines
            if (np.diff(steps[lines]) * np.diff(epochs[lines]) < 0).any():
                return True
        return False

    def _by_line(self, values: Values) -> Numbers:
        """Return the finite numbers of a column by line, with NaN in the other lines."""
        numbers = np.full(max(self.lines[-1:], default=0) + 1, np.nan)
        numbers[values.lines] = np.where(np.isfinite(values.numbers), values.numbers, np.nan)
        return numbers

    def _drop_rows_without_step(
        self, steps: Numbers, axis: str, columns: Mapping[str, Column]
    ) -> None:
        """Set the step to NaN where it is invalid, and in rows of totals or averages."""
        steps[~is_step(steps)] = np.nan
        is_filled = np.zeros(len(steps), dtype=bool)
        summaries: set[int] = set()
        for column in columns.values():
            is_filled[column.lines] = True
            summaries.update(_summary_lines(column))
        is_filled[list(summaries)] = False
        steps[list(summaries)] = np.nan
        if summaries:
            self._note_rows("totals and other summaries are left out", sorted(summaries))
        if lines := np.flatnonzero(is_filled & np.isnan(steps)).tolist():
            self._note_rows(f"rows without an integer in `{axis}` are left out", lines)

    def _note_gaps_written_as_nan(
        self, columns: Mapping[str, Column], metrics: Mapping[str, Series]
    ) -> None:
        if any(len(columns[name].lines) < len(self.lines) for name in metrics):
            return
        for name, series in metrics.items():
            is_nan = np.isnan(series.values)
            if (is_nan[:-1] & ~is_nan[1:]).any():
                self.notes.append(
                    f"NaN in `{name}` is shown as a logged value: leave the cell empty if nothing was logged"
                )
                return

    def _note_shared_columns(
        self, columns: Mapping[str, Column], metrics: Mapping[str, Series]
    ) -> None:
        """Note a log whose rows may belong to several metrics or runs, which a column of text names."""
        texts = [name for name in columns.keys() - metrics if columns[name].cells.sample_has_words]
        labels = sorted(filter(self._is_metric, texts))
        if not labels:
            return
        for name, series in metrics.items():
            if len(np.unique(series.steps)) < len(series):
                self.notes.append(
                    f"`{name}` has several values at one step, whatever `{labels[0]}` says: give each metric a "
                    "column of its own"
                )
                return

    def _is_metric(self, name: str) -> bool:
        is_index = name in self.index_names or PANDAS_INDEX.fullmatch(name)
        return not is_index and name.lower() not in (*STEP_NAMES, EPOCH)

    def _note_rows(self, what: str, lines: Sequence[int]) -> None:
        others = f" and {len(lines) - 1:,} more" if len(lines) > 1 else ""
        self.notes.append(f"{what}: line {lines[0]}{others}")


def _find_columns(wanted: Sequence[str], names: Mapping[str, object]) -> list[str]:
    """Return the columns with these names, followed by those that differ in letter case."""
    exact = [name for name in wanted if name in names]
    return exact + [name for name in names if name.lower() in wanted and name not in exact]


def _with_logged_numbers(cells: Cells, parsed: Parsed) -> tuple[Numbers, NDArray[np.bool_]]:
    """Return the value of each cell, and which cells are numbers. Unlike in a table, NaN is one."""
    numbers = parsed.by_row().copy()
    numbers[parsed.invalid_rows()] = np.nan
    is_number = ~np.isnan(numbers)
    if not is_number.all():
        texts = cells.slice(0, len(cells))
        for row in np.flatnonzero(~is_number).tolist():
            if LOGGED_NUMBER.fullmatch(texts[row]):
                numbers[row] = float(texts[row])
                is_number[row] = True
    return numbers, is_number


def _summary_lines(column: Column) -> Iterator[int]:
    """Yield the lines with a label such as Average. A label that occurs again is a category."""
    if column.cells.parsed.invalid:
        distinct, codes = column.cells.factorized
        for code in np.flatnonzero(np.bincount(codes) == 1).tolist():
            if LABEL.fullmatch(distinct[code].strip()):
                yield int(column.lines[np.argmax(codes == code)])
