"""Turn a CSV file into a table, without its empty rows, empty columns and summary rows."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd._inputs.cells import Cells, CellWriter
from lightning_sgd._inputs.csv_syntax import CsvFile, Layout, transposed
from lightning_sgd._inputs.summaries import count_data_rows
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.data.tables.columns import Table, expect_unique

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray


def read_csv(path: Path) -> Table:
    """Read a delimited text file."""
    file = CsvFile.read(path)
    layout = file.layout()
    found = split_columns(file, layout)
    if skipped := file.numbers_above(layout):
        warn_at_user_line(
            f"The header of {path.name} is in line {layout.header_end}, so the numbers from line {skipped[0]} to "
            "there are skipped. Give each table a file of its own."
        )
    del file  # as large as the columns
    names = layout.column_names()
    expect_unique(names)
    columns = {
        name: cells
        for name, given, cells in zip(names, layout.names, found, strict=True)
        if given or not cells.is_blank().all()
    }
    del found
    kept = _filled_rows(list(columns.values()), path.name)
    _keep(columns, kept)
    locate = partial(line_of, path, layout, kept)
    index = layout.index_names()
    table = Table(path.name, columns, index=index, delimiter=layout.delimiter, locate=locate)
    num_data_rows = count_data_rows(list(columns.values()), table.place)
    _keep(columns, np.arange(len(table)) < num_data_rows)
    return table


def split_columns(file: CsvFile, layout: Layout) -> list[Cells]:
    """Split the rows below the header into columns."""
    writers = [CellWriter() for _ in layout.names]
    for part in transposed(row for _, row in file.rows(layout)):
        for writer, cells in zip(writers, part, strict=True):
            writer.extend(cells)
    # Popped, so that only one column at a time exists twice.
    return [writers.pop(0).pack() for _ in layout.names]


def line_of(path: Path, layout: Layout, kept: NDArray[np.bool_] | None, row: int) -> str:
    """Name the line of a row. Only messages need it, so the file is read again."""
    position = row if kept is None else int(np.flatnonzero(kept)[row])
    lines = (f"line {number}" for number, _ in CsvFile.read(path).rows(layout))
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
