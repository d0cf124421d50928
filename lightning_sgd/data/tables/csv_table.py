"""Turn a CSV file into a table, without its empty rows, empty columns and summary rows."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd._inputs.csv_syntax import CsvFile, Layout
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.data.tables.cells import Cells, PackedCells
from lightning_sgd.data.tables.columns import Table, expect_unique
from lightning_sgd.data.tables.summaries import count_data_rows

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray

ROWS_PER_PART = 512


def read_csv(path: Path) -> Table:
    """Read a delimited text file."""
    file = CsvFile(path)
    layout = file.layout()
    found = split_columns(file, layout)
    del file  # as large as the columns
    names = [name or (f"Unnamed: {n}" if n else "") for n, name in enumerate(layout.names)]
    expect_unique(names)
    index = names[: next(n for n, name in enumerate(layout.names) if name)]
    columns = {
        name: cells
        for name, given, cells in zip(names, layout.names, found, strict=True)
        if given or not cells.is_blank().all()
    }
    del found
    kept = _filled_rows(list(columns.values()), path.name)
    _keep(columns, kept)
    locate = partial(line_of, path, layout, kept)
    table = Table(path.name, columns, index=index, delimiter=layout.delimiter, locate=locate)
    num_data_rows = count_data_rows(list(columns.values()), table.place)
    _keep(columns, np.arange(len(table)) < num_data_rows)
    return table


def split_columns(file: CsvFile, layout: Layout) -> list[Cells]:
    """Split the rows below the header into columns, with pyarrow if it is installed."""
    if find_spec("pyarrow") is not None:
        from lightning_sgd.data.tables.csv_arrow import read_columns

        if (columns := read_columns(file, layout)) is not None:
            return columns
    rows = (row for _, row in file.rows(layout))
    parts = [[PackedCells.of([])] for _ in layout.names]
    while some := list(islice(rows, ROWS_PER_PART)):
        for column, cells in zip(parts, zip(*some, strict=True), strict=True):
            column.append(PackedCells.of(cells))
    return [PackedCells.concatenate(parts.pop(0)) for _ in layout.names]


def line_of(path: Path, layout: Layout, kept: NDArray[np.bool_] | None, row: int) -> str:
    """Name the line of a row. Only messages need it, so the file is read again."""
    position = row if kept is None else int(np.flatnonzero(kept)[row])
    lines = (f"line {number}" for number, _ in CsvFile(path).rows(layout))
    return next(islice(lines, position, None), f"row {row}")


def _keep(columns: dict[str, Cells], rows: NDArray[np.bool_]) -> None:
    """Filter the rows in place, so that only one column at a time exists twice."""
    if not rows.all():
        for name, cells in columns.items():
            columns[name] = cells.take(rows)


def _filled_rows(columns: list[Cells], origin: str) -> NDArray[np.bool_]:
    """Return which rows have any content. In a single column, an empty cell is a missing value."""
    is_filled = np.full(len(columns[0]), len(columns) == 1)
    for cells in columns:
        if not is_filled.all():
            is_filled |= ~cells.is_blank()
    if not is_filled[: is_filled.sum()].all():
        warn_at_user_line(
            f"{origin} has rows in which every cell is empty. They are skipped and get no prediction."
        )
    return is_filled
