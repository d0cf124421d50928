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
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np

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
    table = _Table(path)
    try:
        with open_binary(path, folder) as file:
            encoding = encoding_of(file.read(SAMPLE), path)
            file.seek(0)
            with io.TextIOWrapper(file, encoding=encoding, newline="") as lines:
                table.read(lines)
    except UnicodeDecodeError as error:
        raise not_text(path) from error
    except csv.Error as error:
        raise ReportError(f"'{path}' is not a valid CSV file: {error}") from error
    series = table.series()
    if not series:
        raise ReportError(f"'{path}' contains no metrics")
    return dict(sorted(series.items())), table.notes()


class _Table:
    """Values by column, collected row by row."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.names: dict[str, int] = {}
        self.columns: list[int] = []
        self.delimiter = ","
        self.runs = re.compile("[^,]+")
        self.step_column: int | None = None
        self.steps = array("q")
        self.places, self.values, self.lengths = array("i"), array("d"), array("q")
        self.blocks: list[list[tuple[int, NDArray[np.int64], NDArray[np.float64]]]] = []
        self.counts: Counter[str] = Counter()

    def read(self, lines: io.TextIOWrapper) -> None:
        header = lines.readline(MAX_LINE)
        self.delimiter = max(",;\t", key=header.count)
        self.runs = re.compile(f"[^{self.delimiter}]+")
        self._take_header(self._split(header)[1])
        for line in iter(partial(lines.readline, MAX_LINE), ""):
            if len(line) == MAX_LINE:
                raise ReportError(f"'{self.path}' has a line of more than {MAX_LINE:,} characters")
            places, cells, width = self._split_sparsely(line.rstrip("\r\n"))
            if not cells:
                continue
            if width != len(self.columns):
                self.counts["longer" if width > len(self.columns) else "shorter"] += 1
            try:
                self._take_row(places, cells)
            except ValueError:
                self._take_words(line)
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

    def _take_words(self, line: str) -> None:
        """Handle a row with non-numeric cells: whitespace or a repeated header."""
        places, row = self._split(line)
        filled = [(place, cell.strip()) for place, cell in zip(places, row, strict=True)]
        filled = [(place, cell) for place, cell in filled if cell]
        if all(_is_number(cell) for _, cell in filled):
            self._take_row([place for place, _ in filled], [cell for _, cell in filled])
        elif self._is_header(row):
            self.counts["headers"] += 1
            self._take_header(row)
        else:
            self._refuse(row)

    def _take_row(self, places: list[int], cells: list[str]) -> None:
        """Take the cells that are not empty; what has no name in the header is left out."""
        named = len(self.columns)
        if places and places[-1] >= named:
            places = [place for place in places if place < named]
            cells = cells[: len(places)]
        values = array("d", map(float, cells))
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
        for position, cell in enumerate(row):
            name = printable(cell).strip()
            seen[name] += 1
            if name in STEP_NAMES and self.step_column is None:
                self.step_column = position
            if seen[name] > 1 and name not in NO_METRICS:
                self.counts["twice"] += 1
                name = f"{name} ({seen[name]})"
            self.columns.append(self.names.setdefault(name, len(self.names)))

    def _is_header(self, row: Sequence[str]) -> bool:
        known = sum(printable(cell).strip() in self.names for cell in row)
        return known > 0 and not any(map(_is_number, row))

    def _refuse(self, row: Sequence[str]) -> None:
        wrong = next(cell for cell in row if cell and not _is_number(cell))
        shown = printable(wrong)
        shown = shown if len(shown) <= 40 else f"{shown[:40]}…"
        raise ReportError(f"'{self.path}' contains a non-numeric value: '{shown}'")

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
        parts: dict[int, list[tuple[NDArray[np.int64], NDArray[np.float64]]]] = {}
        for block in self.blocks:
            for place, steps, values in block:
                parts.setdefault(place, []).append((steps, values))
        return {
            name: Series(*map(np.concatenate, zip(*parts[place], strict=True)))
            for name, place in self.names.items()
            if place in parts and name not in NO_METRICS
        }

    def notes(self) -> list[str]:
        return list(self._notes())

    def _notes(self) -> Iterator[str]:
        count = self.counts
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


def _is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True
