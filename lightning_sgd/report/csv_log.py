"""Reads ``metrics.csv``, of Lightning's CSV logger or made by other programs."""

from __future__ import annotations

import csv
import io
import math
import re
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import compress, islice, pairwise
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd._inputs.csv_syntax import CsvFile, Layout
from lightning_sgd._inputs.notation import MARKS, DecimalMark, is_number, parse, read_number
from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import (
    SAMPLE,
    ReportError,
    encoding_of,
    not_text,
    open_binary,
)
from lightning_sgd.report.series import Series

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray

STEP_NAMES = ("step", "_step", "global_step", "trainer/global_step")
NO_METRICS = {*STEP_NAMES, "epoch", ""}
BLOCK = 2**22
"""Number of values sorted by column at a time."""
MAX_STEP = 2**62
MAX_LINE = 2**24


def read_csv(path: Path, folder: Path | None = None) -> tuple[dict[str, Series], list[str]]:
    """Read all metrics of a log, sorted by name, without the empty cells.

    Args:
        path: The file.
        folder: If given, reject symlinks that point outside this folder.

    Returns:
        The metrics, and notes on irregularities in the file.
    """
    table = _read_table(path, folder, ignores_case=True)
    if table.counts_steps_per_epoch():
        table = _read_table(path, folder, ignores_case=False)
    series = table.series()
    if not series:
        raise ReportError(": ".join([f"'{path}' contains no metrics", *table.texts_note()]))
    return dict(sorted(series.items())), table.notes()


def _read_table(path: Path, folder: Path | None, *, ignores_case: bool) -> _Table:
    table = _Table(path, ignores_case=ignores_case)
    try:
        with open_binary(path, folder) as file:
            encoding = encoding_of(sample := file.read(SAMPLE), path)
            num_titles = table.detect(sample.decode(encoding, "ignore"))
            file.seek(0)
            with io.TextIOWrapper(file, encoding=encoding, newline="") as lines:
                table.read(islice(iter(partial(lines.readline, MAX_LINE), ""), num_titles, None))
    except UnicodeDecodeError as error:
        raise not_text(path) from error
    except csv.Error as error:
        raise ReportError(f"'{path}' is not a valid CSV file: {error}") from error
    return table


class _Table:
    """Values by column, collected row by row."""

    def __init__(self, path: Path, *, ignores_case: bool) -> None:
        self.path = path
        self.ignores_case = ignores_case
        self.is_step_guessed = False  # by a name in another letter case
        self.known_headers: list[list[str]] = []
        self.names: dict[str, int] = {}
        self.columns: list[int] = []
        self.delimiter = ","
        self.decimal: DecimalMark = "."
        self.doubt = ""
        self.texts: dict[int, str] = {}  # the first one of each column
        self.runs = re.compile("[^,]+")
        self.step_column: int | None = None
        self.steps = array("q")
        self.places, self.values, self.lengths = array("i"), array("d"), array("q")
        self.blocks: list[list[tuple[int, NDArray[np.int64], NDArray[np.float64]]]] = []
        self.counts: Counter[str] = Counter()

    def detect(self, sample: str) -> int:
        """Find the delimiter and the decimal mark as for any table, and return the number of lines above the header."""
        try:
            layout = (file := CsvFile(self.path, sample.encode())).layout()
        except ValueError:  # empty or no text, which shows again when it is read
            return 0
        rows = file.head(layout.delimiter)
        main = next(filter(_names_a_step, rows), layout)
        self.known_headers = [_filled(main.names)]
        # A row that names a step may also be a setting above the table.
        is_wider = len(_filled(layout.names)) > len(_filled(main.names))
        if is_wider and not any(map(_is_numeric, layout.names)):
            self.known_headers.append(_filled(layout.names))
        header = _first_header(rows, main)
        titles = [row for row in rows if row.header_end < header.header_end]
        self.counts["unnamed"] = sum(any(map(_is_numeric, row.names)) for row in titles)
        self.delimiter = layout.delimiter
        self.runs = re.compile(f"[^{re.escape(self.delimiter)}]+")
        cells = [cell for row in rows for cell in row.names if is_number(cell)]
        parsed = parse(cells, np.arange(len(cells)))
        self.decimal = (
            "." if parsed.is_ambiguous and self.delimiter == "," else parsed.decimal or "."
        )
        if parsed.is_ambiguous and self.delimiter != ",":
            self.doubt = (
                f"'{self.decimal}' is read as the decimal mark, but could separate thousands"
            )
        return header.header_end - 1 - sum(name.count("\n") for name in header.names)

    def read(self, lines: Iterator[str]) -> None:
        self._take_header(self._split(next(lines, ""))[1])
        for line in lines:
            if len(line) == MAX_LINE:
                raise ReportError(f"'{self.path}' has a line of more than {MAX_LINE:,} characters")
            places, cells, width = self._split_sparsely(line.rstrip("\r\n"))
            if not cells:
                continue
            if width != len(self.columns):
                self.counts["longer" if width > len(self.columns) else "shorter"] += 1
            try:
                is_plain = self.decimal == "." or "." not in line
                values = array("d", map(float, cells)) if is_plain else None
            except ValueError:
                values = None
            if values is None:
                self._take_words(line, places, cells)
            else:
                self._take_row(places, values)
            if len(self.values) > BLOCK:
                self._sort_block()
        self._sort_block()

    def _split(self, line: str) -> tuple[list[int], list[str]]:
        """Return the cells of a line, also empty ones, with their positions."""
        text = line.rstrip("\r\n")
        row = next(csv.reader([text], delimiter=self.delimiter), [])
        return list(range(len(row))), row

    def _split_sparsely(self, text: str) -> tuple[list[int], list[str], int]:
        """Return positions and texts of the cells that are not empty, and the number of all cells.

        A log has a column for every metric, and most rows have values in a few of them only: what is empty may cost
        nothing.
        """
        delimiter = self.delimiter
        width = text.count(delimiter) + 1
        if '"' in text or 2 * text.count(delimiter * 2) < width:
            row = self._split(text)[1] if '"' in text else text.split(delimiter)
            return list(compress(range(len(row)), row)), list(filter(None, row)), len(row)
        places, cells, place, end = [], [], 0, 0
        for match in self.runs.finditer(text):
            place += text.count(delimiter, end, match.start())
            end = match.start()
            places.append(place)
            cells.append(match[0])
        return places, cells, width

    def _take_words(self, line: str, places: list[int], cells: list[str]) -> None:
        """Handle a row with formatted numbers, missing values or text, or a repeated header."""
        if self._is_header(cells):
            self.counts["headers"] += 1
            self._take_header(self._split(line)[1])
            return
        numbers, is_data = {}, True
        for place, cell in zip(places, cells, strict=True):
            if place >= len(self.columns):
                break
            if (value := self._number(cell)) is None:
                self.texts.setdefault(self.columns[place], cell)
                is_data &= place != self.step_column  # as in a row of totals
            elif value == value or _is_float(cell):  # "n/a" is missing, but "nan" a value
                numbers[place] = value
        if is_data:
            self._take_row(list(numbers), array("d", numbers.values()))

    def _number(self, cell: str) -> float | None:
        """Read a cell with the table's decimal mark, or else in any way that fits."""
        for mark in (self.decimal, *MARKS):
            if (value := read_number(cell, mark)) is not None:
                return value
        return float(cell) if _is_float(cell) else None

    def _take_row(self, places: list[int], values: array[float]) -> None:
        """Take the values of the cells that are not empty; what has no name in the header is left out."""
        named = len(self.columns)
        if places and places[-1] >= named:
            places = [place for place in places if place < named]
            values = values[: len(places)]
        if values:
            at = self.step_column
            step = values[places.index(at)] if at in places else None
            self.places.extend(map(self.columns.__getitem__, places))
            self.values.extend(values)
            self.lengths.append(len(values))
            self.steps.append(self._step(step))

    def _step(self, step: float | None) -> int:
        """Return the step of a row, falling back to its index."""
        if step is not None and math.isfinite(step) and abs(step) < MAX_STEP:
            return int(step)
        self.counts["steps"] += step is not None
        return len(self.steps)

    def _take_header(self, row: Sequence[str]) -> None:
        """Index the columns, numbering duplicate names."""
        seen: Counter[str] = Counter()
        self.columns, self.step_column = [], None
        for position, given in enumerate(self._column_names(row)):
            name = given
            seen[name] += 1
            if name in STEP_NAMES and self.step_column is None:
                self.step_column = position
            if seen[name] > 1 and name not in NO_METRICS:
                self.counts["twice"] += 1
                name = f"{name} ({seen[name]})"
            self.columns.append(self.names.setdefault(name, len(self.names)))

    def _column_names(self, row: Sequence[str]) -> list[str]:
        """Read ``Step`` as ``step`` and ``Epoch`` as ``epoch``, unless a column has an exact name for that."""
        names = [printable(cell).strip() for cell in row]
        for exact in (STEP_NAMES, ("epoch",)):
            if self.ignores_case and set(exact).isdisjoint(names):
                lowered = [name.lower() if name.lower() in exact else name for name in names]
                self.is_step_guessed |= exact is STEP_NAMES and lowered != names
                names = lowered
        return names

    def counts_steps_per_epoch(self) -> bool:
        """Tell whether a guessed step column starts over when the epoch rises, so that it does not order the rows."""
        epochs = self._all_series().get("epoch") if self.is_step_guessed else None
        if epochs is None:
            return False
        is_next_epoch = epochs.values[1:] > epochs.values[:-1]
        return bool((is_next_epoch & (np.diff(epochs.steps) < 0)).any())

    def _is_header(self, row: Sequence[str]) -> bool:
        if _filled(row) in self.known_headers:
            return True
        if any(map(_is_numeric, row)):
            return False
        names = filter(None, (printable(cell).strip() for cell in row))
        return any(name in self.names or name.lower() in STEP_NAMES for name in names)

    def _sort_block(self) -> None:
        """Sort what has been collected by column; the rows within a column keep their order."""
        if not self.values:
            return
        places = np.frombuffer(self.places, dtype=np.int32)
        # NumPy sorts 16-bit numbers in linear time.
        short = places.astype(np.uint16) if len(self.names) < 2**16 else places
        order = np.argsort(short, kind="stable")
        num = len(self.lengths)
        steps = np.repeat(self.steps[len(self.steps) - num :], self.lengths)[order]
        values = np.frombuffer(self.values, dtype=np.float64)[order]
        found, begins = np.unique(places[order], return_index=True)
        ends = [*begins[1:].tolist(), len(values)]
        self.blocks.append(
            [
                (place, steps[begin:end], values[begin:end])
                for place, begin, end in zip(found.tolist(), begins.tolist(), ends, strict=True)
            ]
        )
        self.places, self.values, self.lengths = array("i"), array("d"), array("q")

    def series(self) -> dict[str, Series]:
        return {name: x for name, x in self._all_series().items() if name not in NO_METRICS}

    def _all_series(self) -> dict[str, Series]:
        parts: dict[int, list[tuple[NDArray[np.int64], NDArray[np.float64]]]] = {}
        for block in self.blocks:
            for place, steps, values in block:
                parts.setdefault(place, []).append((steps, values))
        return {
            name: Series(*map(np.concatenate, zip(*parts[place], strict=True)))
            for name, place in self.names.items()
            if place in parts
        }

    def notes(self) -> list[str]:
        return list(self._notes())

    def texts_note(self) -> list[str]:
        names = list(self.names)
        found = [f"'{printable(x.strip()):.40}' in `{names[n]}`" for n, x in self.texts.items()]
        return [f"non-numeric values are left out, such as {', '.join(found[:5])}"] * bool(found)

    def _notes(self) -> Iterator[str]:
        count = self.counts
        yield from filter(None, [self.doubt, *self.texts_note()])
        if count["unnamed"]:
            yield f"{count['unnamed']:,} rows above the first header are left out: no column names their numbers"
        if count["longer"]:
            yield f"{count['longer']:,} rows are longer than the header: extra cells are ignored"
        if count["shorter"]:
            yield f"{count['shorter']:,} rows are shorter than the header: missing cells are treated as empty"
        if count["headers"]:
            yield f"the header is repeated {count['headers']:,} times within the table"
        if count["twice"]:
            yield f"{count['twice']:,} columns have duplicate names and were numbered"
        if count["steps"]:
            yield f"{count['steps']:,} rows have no valid step: using the row index"
        if not any(name in self.names for name in STEP_NAMES):
            yield "there is no `step` column: using the row index"


def _names_a_step(row: Layout) -> bool:
    has_name = any(name.lower() in STEP_NAMES for name in row.names)
    return has_name and not _is_numeric(row.names[0])


def _first_header(rows: Sequence[Layout], main: Layout) -> Layout:
    """Return the header of any data above the main header; a resumed run may have added columns."""
    above = [row for row in rows if row.header_end < main.header_end]
    for row, following in pairwise(above):
        if _has_only_numbers(row):
            continue
        shares_a_name = any(name and name in main.names for name in row.names)
        is_like_main = shares_a_name and not any(map(_is_numeric, row.names))
        if _has_only_numbers(following) or (
            is_like_main and any(map(_is_numeric, following.names))
        ):
            return row
    return main


def _filled(cells: Sequence[str]) -> list[str]:
    return list(filter(None, map(str.strip, cells)))


def _has_only_numbers(row: Layout) -> bool:
    return all(map(_is_numeric, _filled(row.names)))


def _is_numeric(cell: str) -> bool:
    return _is_float(cell) or is_number(cell)


def _is_float(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True
