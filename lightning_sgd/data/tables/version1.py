"""The typing rules of encoding version 1, for the checkpoints and pickled estimators that were fitted with them.

A model that learned ``1.200`` as 1.2, or ``$5`` as a category, must keep getting these inputs. Do not change the rules.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from lightning_sgd._inputs.cells import Cells
from lightning_sgd._inputs.csv_syntax import CsvFile
from lightning_sgd._inputs.notation import Numbers, Parsed, number_text
from lightning_sgd.data.tables import frames
from lightning_sgd.data.tables.columns import Table, expect_unique
from lightning_sgd.data.tables.csv_table import line_of, split_columns

if TYPE_CHECKING:
    from pathlib import Path

MISSING = frozenset({"", "na", "n/a", "#n/a", "<na>", "nan", "nat", "null", "none", "?"})
CODE = re.compile(r"0\d")
DECIMAL_COMMA = re.compile(r"\s*[+-]?(\d*|\d{1,3}(\.\d{3})+),\d+\s*")
THOUSANDS = re.compile(r"\s*[+-]?\d{1,3}(\.\d{3})+\s*")


def read_csv(path: Path) -> Table:
    """Read a file whose first line is the header, keeping every row and column."""
    file = CsvFile.read(path)
    head = file.head(max(",;\t|", key=next(file.lines()).count), is_padded=False)
    layout = head[0] if head else file.layout()  # which rejects an empty file
    expect_unique(layout.names)
    columns = dict(zip(layout.names, split_columns(file, layout), strict=True))
    locate = partial(line_of, path, layout, None)
    return Version1Table(path.name, columns, delimiter=layout.delimiter, locate=locate)


def from_memory(origin: str, source: Any) -> Table:
    """Build a table in which every value that is not in a numeric array is read from its string form."""
    given = frames.named_columns(source)
    columns: dict[str, Any] = {name: frames.as_array(values) for name, values in given.items()}
    for name, array in columns.items():
        if array.dtype.kind not in "iuf":
            columns[name] = Cells.of([str(value) for value in array.tolist()])
    originals = {name: frames.as_exact_array(values) for name, values in given.items()}
    return Version1Table(origin, columns, originals)


class Version1Table(Table):
    """A table whose numbers are those of Python's ``float``, with decimal commas only between semicolons."""

    def _parse(self, name: str) -> Parsed:
        column = self._column(name)
        if not isinstance(column, Cells):
            return super()._parse(name)
        values = [_read_number(cell) for cell in self._with_points(name, column)]
        invalid = [index for index, value in enumerate(values) if value is None]
        return Parsed(np.array(values, np.float64), codes=column.factorized[1], invalid=invalid)

    def is_numeric(self, name: str) -> bool:
        """Return whether every cell is a number or missing."""
        return not self._parse(name).invalid

    def expect_float32(self, name: str, encoded: Numbers) -> None:
        """Accept any value: one that overflows spoils only the prediction of its row."""

    def _normalize(self, name: str, column: Cells) -> list[str | None]:
        parsed = self._parse(name)
        if parsed.invalid:
            texts = map(str.strip, self._with_points(name, column))
            return [None if text.lower() in MISSING else text for text in texts]
        if (np.abs(parsed.values) >= 2**53).any():
            pairs = zip(column.factorized[0], parsed.values, strict=True)
            return [None if np.isnan(value) else cell for cell, value in pairs]
        return [number_text(value) for value in parsed.values.tolist()]

    def _with_points(self, name: str, column: Cells) -> list[str]:
        """Return the distinct cells, with decimal commas rewritten as points."""
        cells = column.factorized[0]
        if self.delimiter != ";" or not (
            name in self.fitted_decimals or any(map(DECIMAL_COMMA.fullmatch, cells))
        ):
            return cells
        return [
            cell.replace(".", "").replace(",", ".")
            if DECIMAL_COMMA.fullmatch(cell) or THOUSANDS.fullmatch(cell)
            else cell
            for cell in cells
        ]


def _read_number(cell: str) -> float | None:
    try:
        return None if CODE.match(cell) else float(cell)
    except ValueError:
        return np.nan if cell.strip().lower() in MISSING else None
