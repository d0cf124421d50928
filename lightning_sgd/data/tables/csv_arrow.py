"""The fast path for CSV files. Whatever pyarrow might read differently is left to the ``csv`` module."""

from __future__ import annotations

from codecs import BOM_UTF8
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from pyarrow import compute, csv

from lightning_sgd._inputs.notation import (
    MISSING_NUMBER,
    PLAIN_AMBIGUOUS,
    Codes,
    DecimalMark,
    Parsed,
)
from lightning_sgd.data.tables.cells import Cells

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from lightning_sgd._inputs.csv_syntax import CsvFile, Layout

BLOCK_BYTES = 2**20
_MISSING = pa.array(
    sorted({"NaN"} | {each for m in MISSING_NUMBER for each in (m, m.upper(), m.title())})
)


def read_columns(file: CsvFile, layout: Layout) -> list[Cells] | None:
    """Split the rows below the header into columns, or return ``None`` if pyarrow cannot."""
    start = file.offset(layout.header_end)
    has_quotes = file.content.find(b'"', start) >= 0
    if has_quotes and layout.is_padded:  # pyarrow ignores a quote that follows a space
        return None
    if file.content.startswith(BOM_UTF8, start):  # pyarrow would remove it
        return None
    names = [str(index) for index in range(len(layout.names))]
    # Every block adds a chunk to each column, so wide tables need larger blocks.
    block_size = BLOCK_BYTES * min(1 + len(names) // 32, 32)
    try:
        columns = csv.read_csv(
            pa.BufferReader(pa.py_buffer(file.content)[start:]),
            # One thread, because every rank of a node reads the file at the same time.
            csv.ReadOptions(column_names=names, use_threads=False, block_size=block_size),
            csv.ParseOptions(
                delimiter=layout.delimiter,
                newlines_in_values=has_quotes,
                invalid_row_handler=lambda row: "error" if row.text.strip() else "skip",
            ),
            csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False),
        ).columns
    except pa.ArrowInvalid:
        return None
    # Only `rows` tells a cell with several lines from a stray quote.
    is_multiline = has_quotes and any(_contains(column.chunks, b"\r\n") for column in columns)
    if is_multiline and sum(1 for _ in file.rows(layout)) != len(columns[0]):
        return None
    if layout.is_padded:
        for index, column in enumerate(columns):
            columns[index] = compute.ascii_ltrim(column, " ")
    return [ArrowCells(column) for column in columns]


def _contains(chunks: list[Any], characters: bytes) -> bool:
    """Search the buffers of unsliced strings for any of these bytes, far faster than cell by cell."""
    buffers = (bytes(chunk.buffers()[2] or b"") for chunk in chunks)
    return any(character in buffer for buffer in buffers for character in characters)


class ArrowCells(Cells):
    """Cells in a chunked Arrow array of strings."""

    def __init__(self, strings: Any) -> None:
        self.strings = strings

    def __len__(self) -> int:
        return len(self.strings)

    def slice(self, start: int, stop: int) -> list[str]:
        """Return the cells of a range of rows."""
        return list(self.strings[start:stop].to_pylist())

    def take(self, rows: NDArray[np.bool_]) -> Cells:
        """Return the cells that a mask selects."""
        return ArrowCells(self.strings.filter(rows))

    def is_blank(self) -> NDArray[np.bool_]:
        """Return which cells hold nothing but spaces and tabs."""
        if (compute.min(self.strings).as_py() or "") >= "!":  # blanks sort first
            return np.zeros(len(self), dtype=bool)
        return np.asarray(compute.equal(compute.ascii_ltrim(self.strings, " \t"), ""))

    def _factorize(self) -> tuple[list[str], Codes]:
        chunks = self.strings.dictionary_encode().chunks  # they share one dictionary
        codes = np.concatenate([chunk.indices.to_numpy() for chunk in chunks])
        return chunks[-1].dictionary.to_pylist(), codes

    def _parse_plain(self, decimal: DecimalMark) -> Parsed | None:
        values, start = np.empty(len(self)), 0
        has_gaps = has_mark = is_certain = False
        is_padded = any(cell != cell.strip() for cell in self.sample)
        for chunk in self.strings.chunks:
            cells = compute.ascii_trim(chunk, " ") if is_padded else chunk
            # Searching for missing values costs as much as converting, so it starts with the first one.
            numbers = None if has_gaps else _to_numbers(cells, decimal)
            if numbers is None:
                cells = compute.if_else(compute.is_in(cells, _MISSING), None, cells)
                numbers, has_gaps = _to_numbers(cells, decimal), True
            if numbers is None:
                return None
            values[start : start + len(cells)] = numbers
            start += len(cells)
            if not is_certain and _contains([cells], decimal.encode()):
                marked = cells.filter(compute.match_substring(cells, decimal))
                has_mark = has_mark or len(marked) > 0
                pattern = f"^{PLAIN_AMBIGUOUS}$"
                is_certain = compute.match_substring_regex(marked, pattern).false_count > 0
        return Parsed(values, decimal, not is_certain) if has_mark else Parsed(values)


def _to_numbers(cells: Any, decimal: DecimalMark) -> NDArray[np.float64] | None:
    """Convert an array of strings and nulls, or return ``None`` unless all are plain numbers."""
    validity, offsets, data = cells.buffers()
    if decimal == ",":
        swapped = bytes(data or b"").translate(bytes.maketrans(b",.", b".,"))
        buffers = [validity, offsets, pa.py_buffer(swapped)]
        cells = pa.Array.from_buffers(cells.type, len(cells), buffers, offset=cells.offset)
    try:
        numbers = np.asarray(cells.cast(pa.float64()).to_numpy(zero_copy_only=False))
    except pa.ArrowInvalid:
        return None
    # pyarrow also converts words such as "inf", and identifiers such as 0117.
    is_finite = np.count_nonzero(np.isfinite(numbers)) == len(cells) - cells.null_count
    return numbers if is_finite and not _has_leading_zero(cells) else None


def _has_leading_zero(cells: Any) -> bool:
    """Return whether a cell starts with a zero and another digit. A regex would cost more than the conversion."""
    _, offsets, data = cells.buffers()
    if not data:
        return False
    characters = np.frombuffer(data, np.uint8)
    bounds = np.frombuffer(offsets, np.int32, len(cells) + 1, 4 * cells.offset)
    rows = np.flatnonzero(characters.take(bounds[:-1], mode="clip") == ord("0"))
    second = characters.take(bounds[rows] + 1, mode="clip")
    rows = rows[(second >= ord("0")) & (second <= ord("9"))]
    return bool((bounds[rows + 1] - bounds[rows] > 1).any())
