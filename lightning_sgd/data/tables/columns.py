"""Numeric and text columns of a table, with errors that name the offending row and column."""

from __future__ import annotations

import contextlib
import difflib
import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from lightning_sgd._validation import Words, expect

Numbers: TypeAlias = NDArray[np.float64]
Texts: TypeAlias = NDArray[np.object_]

MISSING = frozenset({"", "na", "n/a", "#n/a", "<na>", "nan", "nat", "null", "none", "?"})
"""Lowercase spellings of a missing value."""

CODE = re.compile(r"^0\d", re.MULTILINE)
"""Matches a leading zero, which marks an identifier such as a postal code."""

DECIMAL_COMMA = re.compile(r"\s*[+-]?(\d*|\d{1,3}(\.\d{3})+),\d+\s*")
"""Matches numbers such as 0,5 and 1.234,5."""
THOUSANDS = re.compile(r"\s*[+-]?\d{1,3}(\.\d{3})+\s*")
"""Matches numbers such as 1.234, where they stand beside those."""

NOTHING = np.zeros(0, dtype=np.int64)

MAX_SHARE_OF_MISTAKES = 0.05
"""A column with a smaller fraction of non-numeric cells is treated as numeric with errors, not as categorical."""


@dataclass(frozen=True)
class Table:
    """Columns of equal length: float64 with NaN, or text with ``None``, where a value is missing.

    Attributes:
        origin: Name for messages.
        columns: By name, in order.
        first_row: What users call the first row: 2 in a file, below its header.
        written: By name, what the source holds, where reading may change it: an array, or cells joined by NUL.
        categorical: Columns that the source declares as categorical.
        decimal_commas: Columns with a decimal comma; ``None`` for a source that cannot have any.
    """

    origin: str
    columns: Mapping[str, Numbers | Texts]
    first_row: int = 0
    written: Mapping[str, NDArray[Any] | str] = field(default_factory=dict)
    categorical: Sequence[str] = ()
    decimal_commas: Sequence[str] | None = None

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def numbers(self, name: str) -> Numbers:
        """Return a column as finite numbers, with NaN where a value is missing."""
        column = self._column(name)
        values, wrong = parse(column) if column.dtype == object else (column, NOTHING)
        remedy = "Correct the cell, leave it empty if the value is missing, or list the column in `categorical`."
        if len(wrong):
            self._refuse(name, "a number", column[wrong[0]], int(wrong[0]), remedy)
        infinite = np.flatnonzero(np.isinf(values))
        if len(infinite):
            row = int(infinite[0])
            self._refuse(
                name, "finite", float(values[row]), row, "Correct it, or leave the cell empty."
            )
        return values

    def texts(self, name: str) -> Texts:
        """Return a column as text, with ``None`` for missing values. Integers have no decimal point."""
        column = self._column(name)
        if column.dtype == object:
            return column  # type: ignore[no-any-return]  # mypy knows no `dtype`
        if (
            name in self.written and (np.abs(column) >= 2**53).any()
        ):  # float64 has rounded such keys
            cells = self.as_written(name)
            cells[np.isnan(column)] = None
            return cells
        values, places = np.unique(column, return_inverse=True)
        return np.array([number_text(value) for value in values.tolist()], dtype=object)[places]

    def as_written(self, name: str) -> Texts:
        """Return the cells of a column as the source spells them, such as ``1.10`` and ``NA``."""
        source = self.written.get(name)
        if source is None:
            return self.texts(name)
        cells = source.split("\0") if isinstance(source, str) else source.tolist()
        return np.array([None if cell is None else str(cell) for cell in cells], dtype=object)

    def take(self, rows: NDArray[np.bool_]) -> Table:
        """Return a table of some rows."""
        columns = {name: column[rows] for name, column in self.columns.items()}
        written = {name: self.as_written(name)[rows] for name in self.written}
        return replace(self, columns=columns, written=written)

    def with_decimal_commas(self, names: Iterable[str]) -> Table:
        """Read 1.200 as 1200 in these columns, also where no cell of this table has a comma that shows it."""
        if self.decimal_commas is None:
            return self
        again = {
            name: column_of_texts(with_decimal_points(self.as_written(name)))
            for name in names
            if name in self.columns and name not in self.decimal_commas
        }
        return replace(self, columns={**self.columns, **again})

    def is_text(self, name: str) -> bool:
        """Return whether a column is text. Raise for a numeric column with a few invalid cells."""
        column = self._column(name)
        if name in self.categorical or column.dtype != object:
            return name in self.categorical
        cells = set(column) - {None}
        if all(map(str.isdigit, cells)) and len(set(map(len, cells))) == 1:
            return True  # codes of one length, of which only a few may begin with a zero
        values, wrong = parse(column)
        num_numbers = np.isfinite(values).sum()
        if 0 < len(wrong) <= MAX_SHARE_OF_MISTAKES * num_numbers:
            self.numbers(name)  # names the first mistake
        return True

    def expect_complete(self, name: str, values: NDArray[Any]) -> None:
        """Raise if a column has a missing value."""
        missing = np.flatnonzero(values != values if values.dtype != object else values == None)  # noqa: E711
        if len(missing):
            got, remedy = Words("an empty cell"), "Remove the rows without a value."
            if cell := self.as_written(name)[missing[0]]:
                remedy += f" {cell!r} is read as missing: rename it if it is a category."
            self._refuse(name, "present in every row", got, missing[0], remedy)

    def refuse_cell(self, name: str, expected: str, row: int, remedy: str) -> None:
        """Raise an error about one cell."""
        self._refuse(name, expected, self.texts(name)[row], row, remedy)

    def fingerprint(self) -> str:
        """Return a hash of the table's contents."""
        digest = hashlib.sha256()
        for name, column in self.columns.items():
            digest.update(name.encode("utf-8", "surrogatepass") + b"\0")
            if column.dtype == object:
                digest.update("\0".join(map(str, column)).encode("utf-8", "surrogatepass"))
            else:
                digest.update(np.ascontiguousarray(column).tobytes())
        return digest.hexdigest()

    def expect_column(self, name: str, argument: str = "path") -> None:
        """Raise for an unknown column name, suggesting the closest match."""
        near = difflib.get_close_matches(name, self.columns, n=1)
        known = ", ".join(list(self.columns)[:20]) + (", …" if len(self.columns) > 20 else "")
        remedy = f"Did you mean {near[0]!r}?" if near else f"Available columns: {known}."
        expected, got = f"a column of {self.origin}", name
        if argument == "path":
            expected, got = f"a table with the column {name!r}", Words(f"{self.origin} without it")
        expect(name in self.columns, argument, expected, got, remedy)

    def _column(self, name: str) -> Any:
        self.expect_column(name)
        return self.columns[name]

    def _refuse(self, name: str, expected: str, got: object, row: int, remedy: str) -> None:
        place = Words(f"{got!r} in row {self.first_row + row} of {self.origin}")
        expect(False, name, expected, place, remedy)


def parse(cells: Sequence[str | None] | Texts) -> tuple[Numbers, NDArray[np.int64]]:
    """Read cells as numbers; also return the places of those that are neither a number nor missing.

    Values with leading zeros, such as postal codes, are not treated as numbers.

    Example:
        >>> parse(["1", " 2.5e1", "n/a", "x", "0123"])
        (array([ 1., 25., nan, nan, nan]), array([3, 4]))
    """
    values = np.full(len(cells), np.nan)
    wrong = []
    for place, cell in enumerate(cells):
        if cell is None:
            continue
        if CODE.match(cell):
            wrong.append(place)
            continue
        try:
            values[place] = float(cell)
        except ValueError:
            if cell.strip().lower() not in MISSING:
                wrong.append(place)
    return values, np.array(wrong, dtype=np.int64)


def column_of(values: Any) -> Numbers | Texts:
    """Turn any sequence of values into a column: of numbers if all are, else of text.

    Example:
        >>> column_of(["3", "", "4"]), column_of([True, None])
        (array([ 3., nan,  4.]), array(['True', None], dtype=object))
    """
    array = np.asarray(values)
    if array.dtype.kind in "iuf":
        return array.astype(np.float64)
    return column_of_texts([str(value) for value in array.tolist()])


def column_of_texts(cells: Sequence[str]) -> Numbers | Texts:
    """Turn the cells of a file into a column: of numbers if all are, else of text."""
    # Most columns have plain numbers alone, which takes a fifth of the time.
    if not CODE.search("\n".join(cells)):
        with contextlib.suppress(ValueError):
            return np.array([float(cell) if cell else np.nan for cell in cells])
    numbers, wrong = parse(cells)
    if not len(wrong):
        return numbers
    # One object for equal texts: a column of categories then needs 8 bytes for each row.
    known: dict[str, str | None] = {}
    texts = np.empty(len(cells), dtype=object)
    for place, cell in enumerate(cells):
        if cell not in known:
            text = cell.strip()
            known[cell] = None if text.lower() in MISSING else text
        texts[place] = known[cell]
    return texts


def has_decimal_comma(cells: Iterable[str]) -> bool:
    """Tell whether a cell is a number such as 0,5."""
    return any("," in cell and DECIMAL_COMMA.fullmatch(cell) for cell in cells)


def with_decimal_points(cells: Iterable[str]) -> Sequence[str]:
    """Write the numbers of a column with decimal commas as Python does.

    Example:
        >>> with_decimal_points(["0,5", "1.234", "1.234,5", "7", ""])
        ['0.5', '1234', '1234.5', '7', '']
    """
    return [
        cell.replace(".", "").replace(",", ".")
        if DECIMAL_COMMA.fullmatch(cell) or THOUSANDS.fullmatch(cell)
        else cell
        for cell in cells
    ]


def number_text(value: float) -> str | None:
    """Format a number, without a decimal point if it is an integer.

    Example:
        >>> number_text(3.0), number_text(0.5), number_text(float("nan"))
        ('3', '0.5', None)
    """
    if value != value:
        return None
    return str(int(value)) if value % 1 == 0 and abs(value) < 2**53 else repr(value)


def sorted_texts(texts: Iterable[str]) -> list[str]:
    """Sort numerically if all values are numbers, and alphabetically otherwise.

    Example:
        >>> sorted_texts({"10", "9"}), sorted_texts({"b", "a", "10"})
        (['9', '10'], ['10', 'a', 'b'])
    """
    found = list(texts)
    numbers, wrong = parse(found)
    if len(wrong) or np.isnan(numbers).any():
        return sorted(found)
    return [found[place] for place in np.lexsort((np.array(found), numbers))]
