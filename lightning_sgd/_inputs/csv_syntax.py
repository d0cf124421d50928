"""The syntax of a CSV file: encoding, delimiter, header and quotes."""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import re
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, dropwhile, islice
from typing import TYPE_CHECKING, NamedTuple

from lightning_sgd._inputs.notation import is_number, is_word
from lightning_sgd._inputs.validation import Words, expect

if TYPE_CHECKING:
    from pathlib import Path

DELIMITERS = "\t;,|"
"""In order of preference: cells between semicolons often contain commas, but rarely the reverse."""
NUM_SNIFFED = 100
"""The number of rows from which the delimiter and the header are detected."""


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


class CsvFile:
    """The content of a text file, as UTF-8 that ends with a line break; it is read unless it is given."""

    def __init__(self, path: Path, content: bytes | None = None) -> None:
        self.name = path.name
        if content is None:
            with open_binary(path) as file:
                content = file.read()
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            with suppress(UnicodeDecodeError):  # reported below
                content = content.decode("utf-16").encode()
        content = content.removeprefix(codecs.BOM_UTF8)
        self.content = content if content.endswith(b"\n") else content + b"\n"
        self._expect_text()

    def lines(self) -> Iterator[str]:
        """Iterate over the lines, with their line breaks."""
        return io.TextIOWrapper(io.BytesIO(self.content), encoding="utf-8", newline="")

    def offset(self, num_lines: int) -> int:
        """Return the size of the first lines in bytes."""
        return sum(len(line.encode()) for line in islice(self.lines(), num_lines))

    def layout(self) -> Layout:
        """Detect the delimiter, and the header below any title rows."""
        declared = re.match(rb'"?sep=([\t -!#-~])"?[\r\n]', self.content)
        delimiters = declared[1].decode() if declared else DELIMITERS
        heads = [self.head(delimiter)[bool(declared) :] for delimiter in delimiters]
        head = max(heads, key=_plausibility)
        if _usual_width(head) == 1 and not declared:
            head = self.head(",")
        got, remedy = Words(f"an empty {self.name}"), "Check that the export succeeded."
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

    def rows(self, layout: Layout) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and cells of each row below the header, skipping blank lines."""
        consumed: list[str] = []

        def lines() -> Iterator[str]:
            # With one more line, a quote that is open at the end spans lines like any other.
            for line in chain(islice(self.lines(), layout.header_end, None), "\n"):
                consumed.append(line)
                yield line

        number, width, is_first = layout.header_end + 1, len(layout.names), True
        reader = csv.reader(lines(), delimiter=layout.delimiter, skipinitialspace=layout.is_padded)
        with _unlimited_cells():
            for row in reader:
                if len(consumed) > 1 and _has_stray_quote(consumed, layout):
                    remedy = 'Remove it, or quote the whole cell and double the quote: """big".'
                    self._reject("a table with balanced quotes", "a stray quote", number, remedy)
                if len(row) == width:
                    is_first = False
                    yield number, row
                elif any(map(str.strip, row)):
                    expected = f"a table with {width} cells in every row, as its header has"
                    remedy = (
                        f"Quote any cell that contains {layout.delimiter!r}."
                        if len(row) > width
                        else "Complete the row, or remove it if it is a note or a total."
                    )
                    if is_first and len(row) > width:
                        remedy = (
                            "If the rows start with an index, as from R or pandas' `index_label=False`, start the "
                            f"header with {layout.delimiter!r}. Otherwise name every column, and {remedy.lower()}"
                        )
                    self._reject(expected, str(len(row)), number, remedy)
                number += len(consumed)
                consumed.clear()

    def _expect_text(self) -> None:
        remedy = "Save it as UTF-8, for example from a spreadsheet as 'CSV UTF-8'."
        if (position := self.content.find(b"\0")) >= 0:
            self._reject("a text file", "a NUL byte", self._line_at(position), remedy)
        start = len(self.content) if self.content.isascii() else 0
        try:
            while start < len(self.content):  # in parts: a string takes up to 4 bytes per character
                start += codecs.utf_8_decode(self.content[start : start + 2**20])[1]
        except UnicodeDecodeError as error:
            self._reject("in UTF-8", "other bytes", self._line_at(start + error.start), remedy)

    def _line_at(self, position: int) -> int:
        return len(self.content[: position + 1].splitlines())

    def _reject(self, expected: str, got: str, line: int, remedy: str) -> None:
        expect(False, "path", expected, Words(f"{got} in line {line} of {self.name}"), remedy)


@contextmanager
def open_binary(path: Path) -> Iterator[io.BufferedIOBase]:
    """Open a file for reading, and decompress it if its name ends with ``.gz``."""
    try:
        with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as file:
            yield file
    except (OSError, EOFError, zlib.error) as error:
        remedy = "Check its permissions, and that it was copied completely."
        expect(False, "path", "a readable file", Words(f"{path.name}: {error}"), remedy)


@contextmanager
def _unlimited_cells() -> Iterator[None]:
    """Lift the ``csv`` module's process-wide limit of 128 KiB per cell."""
    limit = csv.field_size_limit(2**31 - 1)
    try:
        yield
    finally:
        csv.field_size_limit(limit)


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
            is_data = any(is_number(name) for name, _ in (named[:1] if is_plain else named))
            return rows[0] if is_data else row
    return rows[0]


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
