"""The syntax of a CSV file, whether a table or a log: encoding, delimiter, header and quotes."""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, dropwhile, islice
from typing import TYPE_CHECKING, NamedTuple

from lightning_sgd._inputs.notation import is_number, is_word
from lightning_sgd._inputs.validation import Words, bad_value, expect

if TYPE_CHECKING:
    from pathlib import Path

DELIMITERS = "\t;,|"
"""In order of preference: cells between semicolons often contain commas, but rarely the reverse."""
NUM_SNIFFED = 100
"""The number of rows from which the delimiter and the header are detected."""
ROWS_PER_PART = 512
PANDAS_INDEX = re.compile(r"Unnamed: 0(\.\d+)*|__index_level_\d+__")
SINGLE_COLUMN = (
    "The header is read as one cell: separate the columns by commas, semicolons, tabs or pipes, "
    "not by spaces."
)
SECOND_HEADER = "A header with other columns starts here: give each part a file of its own."
SAVE_AS_TEXT = (
    "Save it as uncompressed text in UTF-8, for example from a spreadsheet as 'CSV UTF-8'."
)


class Layout(NamedTuple):
    """The dialect and header of a file.

    Attributes:
        names: The cells of the header.
        header_end: The number of lines up to and including the header.
        is_padded: Whether spaces follow the delimiter.
    """

    delimiter: str
    names: list[str]
    header_end: int
    is_padded: bool = False

    def column_names(self) -> list[str]:
        """Return the names, with those of pandas for the unnamed columns after the first."""
        return [name or (f"Unnamed: {n}" if n else "") for n, name in enumerate(self.names)]

    def index_names(self) -> list[str]:
        """Return the names of the leading unnamed columns, which hold row labels."""
        first_named = next(n for n, name in enumerate(self.names) if name)
        return self.column_names()[:first_named]

    def is_header(self, row: Sequence[str]) -> bool:
        """Return whether a row has no numbers, and shares a name with this header."""
        if any(map(is_number, filter(None, row))):
            return False
        return not set(self.names).isdisjoint(filter(None, map(str.strip, row)))


class CsvFile:
    """The content of a text file, as UTF-8 that ends with a line break.

    Args:
        name: The file's name, for messages.
        content: Its bytes, in UTF-8 or UTF-16.
        errors: What to do with invalid bytes, as for ``bytes.decode``.
    """

    def __init__(self, name: str, content: bytes, errors: str = "strict") -> None:
        self.name = name
        try:
            # As `json.loads` decodes bytes: the encodings of Unicode, and never a code page.
            content = content.decode(json.detect_encoding(content), errors).encode()
        except UnicodeDecodeError as error:
            line = _line_at(error.object, error.start)
            raise self.error("in UTF-8", "other bytes", line, SAVE_AS_TEXT) from error
        if (position := content.find(b"\0")) >= 0:
            raise self.error("a text file", "a NUL byte", _line_at(content, position), SAVE_AS_TEXT)
        self.content = content if content.endswith(b"\n") else content + b"\n"

    @classmethod
    def read(cls, path: Path) -> CsvFile:
        """Read a file, which may be gzipped."""
        with open_binary(path) as file:
            content = file.read()
        return cls(path.name, content)

    def lines(self) -> Iterator[str]:
        """Iterate over the lines, with their line breaks."""
        return io.TextIOWrapper(io.BytesIO(self.content), encoding="utf-8", newline="")

    def layout(self) -> Layout:
        """Detect the delimiter, and the header below any title rows."""
        declared = re.match(rb'"?sep=([\t -!#-~])"?[\r\n]', self.content)
        delimiters = declared[1].decode() if declared else DELIMITERS
        heads = [self.head(delimiter)[bool(declared) :] for delimiter in delimiters]
        head = max(heads, key=_plausibility)
        if _usual_width(head) == 1 and not declared:
            head = self.head(",")
        got = Words(f"an empty {self.name}")
        remedy = "Check that the export succeeded."
        expect(bool(head), "path", "a table with a header", got, remedy)
        header = _find_header(head)
        line = next(islice(self.lines(), header.header_end - 1, None))
        return header._replace(
            is_padded=0 < len(header.names) - 1 <= line.count(f"{header.delimiter} ")
        )

    def head(self, delimiter: str, *, is_padded: bool = True) -> list[Layout]:
        """Return the first non-blank rows, each as if it were the header."""
        # With the wrong delimiter, one quote can take the rest of the file.
        lines = islice(self.lines(), 100 * NUM_SNIFFED)
        with _unlimited_cells():
            reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=is_padded)
            rows = (Layout(delimiter, [*map(str.strip, row)], reader.line_num) for row in reader)
            return list(islice((row for row in rows if any(row.names)), NUM_SNIFFED))

    def numbers_above(self, layout: Layout) -> list[int]:
        """Return the lines above the header that have several numbers, as data does and a title does not."""
        titles = (row for row in self.head(layout.delimiter) if row.header_end < layout.header_end)
        return [row.header_end for row in titles if sum(map(is_number, row.names)) > 1]

    def rows(
        self, layout: Layout, *, allows_short: bool = False
    ) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and cells of each row below the header, skipping blank lines.

        Args:
            allows_short: Whether a row may have fewer cells than the header.
        """
        width = len(layout.names)
        for number, row in self._records(layout):
            if len(row) == width:
                yield number, row
            elif any(map(str.strip, row)):
                if len(row) > width or not allows_short:
                    expected = f"a table with {width} cells in every row, as its header has"
                    raise self.error(expected, str(len(row)), number, self._advise(layout, row))
                yield number, row

    def error(self, expected: str, got: str, line: int, remedy: str) -> ValueError:
        """Return an error about one line."""
        return bad_value("path", expected, Words(f"{got} in line {line} of {self.name}"), remedy)

    def _records(self, layout: Layout) -> Iterator[tuple[int, list[str]]]:
        """Yield every row below the header, with the number of its first line."""
        consumed: list[str] = []

        def lines() -> Iterator[str]:
            # With one more line, a quote that is open at the end spans lines like any other.
            for line in chain(islice(self.lines(), layout.header_end, None), "\n"):
                consumed.append(line)
                yield line

        number = layout.header_end + 1
        reader = csv.reader(lines(), delimiter=layout.delimiter, skipinitialspace=layout.is_padded)
        with _unlimited_cells():
            for row in reader:
                if len(consumed) > 1 and _has_stray_quote(consumed, layout):
                    remedy = 'Remove it, or quote the whole cell and double the quote: """big".'
                    raise self.error(
                        "a table with balanced quotes", "a stray quote", number, remedy
                    )
                yield number, row
                number += len(consumed)
                consumed.clear()

    def _advise(self, layout: Layout, row: Sequence[str]) -> str:
        """Say how to fix a row that has more or fewer cells than the header."""
        width = len(layout.names)
        delimiter = repr(layout.delimiter)
        if layout.is_header(row):
            return SECOND_HEADER
        if len(row) < width and not any(layout.names[len(row) :]):
            return f"The header ends with {delimiter} and this row does not: remove it there."
        if len(row) < width:
            return "Complete the row, or remove it if it is a note or a total."
        if width == 1:
            return f"{SINGLE_COLUMN} Quote any cell that contains {delimiter}."
        # All rows count: after an index, the last column of a log is often empty for a while.
        has_fitting_rows = False
        has_extra_values = False
        for _, other in self._records(layout):
            has_fitting_rows |= len(other) == width
            has_extra_values |= any(map(str.strip, other[width:]))
        if not has_extra_values:
            return (
                f"The last cell is empty: remove the trailing {delimiter} from the rows, and quote any cell that "
                f"contains {delimiter}."
            )
        if has_fitting_rows:
            return f"Quote any cell that contains {delimiter}."
        return (
            "If the rows start with an index, as from R or pandas' `index_label=False`, start the header with "
            f"{delimiter}. Otherwise name every column, and quote any cell that contains {delimiter}."
        )


def transposed(rows: Iterable[Sequence[str]]) -> Iterator[list[tuple[str, ...]]]:
    """Yield the columns of a few rows at a time, so that not every cell is an object at once."""
    remaining = iter(rows)
    while part := list(islice(remaining, ROWS_PER_PART)):
        yield list(zip(*part, strict=True))


@contextmanager
def open_binary(path: Path) -> Iterator[io.BufferedIOBase]:
    """Open a file for reading, and decompress it if its name ends with ``.gz``."""
    try:
        with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as file:
            yield file
    except (OSError, EOFError, zlib.error) as error:
        remedy = "Check its permissions, and that it was copied completely."
        got = Words(f"{path.name}: {error}")
        raise bad_value("path", "a readable file", got, remedy) from error


@contextmanager
def _unlimited_cells() -> Iterator[None]:
    """Lift the ``csv`` module's process-wide limit of 128 KiB per cell."""
    limit = csv.field_size_limit(2**31 - 1)
    try:
        yield
    finally:
        csv.field_size_limit(limit)


def _line_at(content: bytes, position: int) -> int:
    return len(content[: position + 1].splitlines())


def _usual_width(rows: Sequence[Layout]) -> int:
    """Return the most frequent number of cells below any one-cell titles."""
    widths = list(dropwhile(lambda width: width == 1, (len(row.names) for row in rows)))
    if len(widths) < min(2, len(rows)) or not rows:
        return 1
    return max(Counter(widths).items(), key=lambda pair: pair[::-1])[0]


def _plausibility(rows: Sequence[Layout]) -> tuple[float, int]:
    """Score a delimiter by the fraction of rows that it splits alike, then by their width."""
    width = _usual_width(rows)
    if width == 1:
        return 0.0, 0
    fits = [len(row.names) == width for row in rows]
    first = fits.index(True)
    if 0 < first < sum(fits) and rows[first].header_end > rows[first - 1].header_end + 1:
        del fits[:first]  # titles, set apart by a blank line
    # Decimal commas split n columns into n + 1 parts.
    return sum(fits) / len(fits), width - (rows[0].delimiter == ",")


def _find_header(rows: Sequence[Layout]) -> Layout:
    """Return the first row that names every column with data, or else the very first row."""
    width = _usual_width(rows)
    complete = [row for row in rows if len(row.names) == width]
    has_data = [any(cells) for cells in zip(*(row.names for row in complete[1:]), strict=True)]
    for row in complete[:-1]:
        # The leading columns may be an index, which has no name.
        named = list(dropwhile(lambda pair: not pair[0], zip(row.names, has_data, strict=True)))
        if all(name or not is_used for name, is_used in named):
            titles = rows[: rows.index(row)]
            # Numbers suggest data below an incomplete header, except for years below a plain title.
            is_plain = all(sum(map(bool, title.names)) == 1 for title in titles)
            is_data = any(_is_numbers(name) for name, _ in (named[:1] if is_plain else named))
            return rows[0] if is_data else row
    return rows[0]


def _is_numbers(cell: str) -> bool:
    """Return whether a cell is a number, or several that are separated by spaces."""
    parts = cell.split()
    return is_number(cell) or (len(parts) > 1 and all(map(is_number, parts)))


def _has_stray_quote(lines: Sequence[str], layout: Layout) -> bool:
    """Return whether a row that spans several lines is really several rows."""
    delimiter = layout.delimiter
    try:
        next(csv.reader(lines, delimiter=delimiter, skipinitialspace=layout.is_padded, strict=True))
    except csv.Error:
        return True
    # Two stray quotes, as in "big and 27", are valid syntax, but every line then has the shape of a row.
    rows = [line.split(delimiter) for line in lines if line.strip()]
    if any(len(row) != len(layout.names) for row in rows) or len(layout.names) == 1:
        return False
    return len(rows) > 3 or any(not any(map(is_word, cells)) for cells in zip(*rows, strict=True))
