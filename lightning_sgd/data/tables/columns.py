"""The columns of a table as numbers or labels, with errors that name the offending line and column."""

from __future__ import annotations

import hashlib
import re
import reprlib
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from lightning_sgd._inputs.cells import Cells
from lightning_sgd._inputs.csv_syntax import PANDAS_INDEX, SINGLE_COLUMN
from lightning_sgd._inputs.decimal_marks import Choice, choose_mark, describe_doubt, shown_marks
from lightning_sgd._inputs.notation import (
    MISSING,
    Codes,
    DecimalMark,
    Numbers,
    Parsed,
    is_number,
    number_text,
)
from lightning_sgd._inputs.spelling import suggestion
from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line

Texts: TypeAlias = NDArray[np.object_]

FEW_VALUES = 20
"""Up to this many distinct values may be categories or classes, however short the table."""
MAX_INVALID_FRACTION = 0.05
MAX_INVALID_SPELLINGS = 5
"""Text among numbers is an error, not a category, if it is this rare or has this few spellings."""
FAILED_NUMBER = re.compile(r"[+-]?inf(inity)?|#[A-Z/0]+[!?]|##+", re.IGNORECASE)
"""Matches what a failed calculation leaves among numbers, such as #DIV/0!."""


class Labels(NamedTuple):
    """A column as categories.

    Attributes:
        written: The distinct cells as the source spells them.
        texts: The normalized label of each, or ``None`` if it is missing.
        codes: Each row's index into both.
    """

    written: Sequence[str | None]
    texts: Sequence[str | None]
    codes: Codes

    def counts(self, rows: Codes | slice = slice(None)) -> Counter[str | None]:
        """Count how often each label occurs in the given rows."""
        found: Counter[str | None] = Counter()
        counts = np.bincount(self.codes[rows], minlength=len(self.texts)).tolist()
        for text, count in zip(self.texts, counts, strict=True):
            if count:
                found[text] = found.get(text, 0) + count
        return found


@dataclass(frozen=True)
class Table:
    """Columns of equal length. Text is converted on first use, so ignored columns cannot cause errors.

    Attributes:
        columns: Numeric arrays or text cells by name.
        originals: The columns of a typed source, unconverted.
        categorical: Columns that the source declares as categorical.
        strings: Columns that the source declares as text.
        index: Columns that the source declares as row labels.
        group: The column that the source declares as the query ID.
        is_sparse: Whether the source omits columns that are all zero.
        decimal: The decimal mark, if the user has set it.
        fitted_decimals: The decimal marks of the training table by column.
        locate: Names a row for messages.
    """

    origin: str
    columns: Mapping[str, NDArray[Any] | Cells]
    originals: Mapping[str, NDArray[Any]] = field(default_factory=dict)
    categorical: Sequence[str] = ()
    strings: Sequence[str] = ()
    index: Sequence[str] = ()
    group: str | None = None
    is_sparse: bool = False
    delimiter: str | None = None
    decimal: DecimalMark | None = None
    fitted_decimals: Mapping[str, DecimalMark] = field(default_factory=dict)
    locate: Callable[[int], str] = "row {}".format

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def numbers(self, name: str) -> Numbers:
        """Return a column as finite numbers, with NaN where a value is missing."""
        parsed = self._parse(name)
        if parsed.invalid:
            row = int(parsed.invalid_rows()[0])
            remedy = "Correct the cell, leave it empty if the value is missing, or list the column in `categorical`."
            if is_number(self._cell(name, row)):
                remedy = (
                    "Use one decimal mark and one currency per column, and % in all of its cells or in none. "
                    "Check `decimal` if it is set."
                )
            self.reject_cell(name, "a number", row, remedy)
        if parsed.is_ambiguous:
            cells = enumerate(self.keys(name))
            row = next(n for n, cell in cells if str(parsed.decimal) in cell and is_number(cell))
            remedy = f"{parsed.decimal!r} may separate decimals or thousands: set `decimal` to '.' or ','."
            self.reject_cell(name, "an unambiguous number", row, remedy)
        values = parsed.by_row()
        if (is_infinite := np.isinf(values)).any():
            remedy = "Correct it, or leave the cell empty."
            self.reject_cell(name, "finite", int(is_infinite.argmax()), remedy)
        return values

    def labels(self, name: str) -> Labels:
        """Return a column as categories. Integers have no decimal point."""
        column = self._column(name)
        if isinstance(column, Cells):
            written, codes = column.factorized
            return Labels(written, self._normalize(name, column), codes)
        values, codes = np.unique(column, return_inverse=True)
        texts = [number_text(value) for value in values.tolist()]
        return Labels(texts, texts, codes)

    def texts(self, name: str) -> Texts:
        """Return the label of every row, or ``None`` where it is missing."""
        labels = self.labels(name)
        return np.array(labels.texts, dtype=object)[labels.codes]

    def keys(self, name: str) -> NDArray[Any]:
        """Return a copy of a column as the source has it: with its type, or spelled as in the file."""
        column = self.originals.get(name, self._column(name))
        if isinstance(column, Cells):
            return np.array(column.slice(0, len(column)), dtype=object)
        return column.copy()

    def take(self, rows: NDArray[np.bool_]) -> Table:
        """Return a table of the rows that a mask selects."""
        columns = {
            name: column.take(rows) if isinstance(column, Cells) else column[rows]
            for name, column in self.columns.items()
        }
        originals = {name: column[rows] for name, column in self.originals.items()}
        return replace(self, columns=columns, originals=originals)

    def is_index(self, name: str) -> bool:
        """Return whether a column holds row labels, which give away the target of a sorted table."""
        return name in self.index or PANDAS_INDEX.fullmatch(name) is not None

    def is_unsplit(self) -> bool:
        """Return whether this is a text file in which no delimiter was found."""
        return self.delimiter is not None and len(self.columns) == 1

    def is_numeric(self, name: str) -> bool:
        """Return whether every cell is an unambiguous number or missing."""
        column = self._column(name)
        if not isinstance(column, Cells):
            return True
        if self._is_declared(name) or column.sample_has_words:
            return False
        parsed = self._parse(name)
        return not parsed.invalid and not parsed.is_ambiguous

    def is_text(self, name: str) -> bool:
        """Return whether a column is text. Raise for a numeric column with invalid cells."""
        column = self._column(name)
        if self._is_declared(name) or not isinstance(column, Cells):
            return self._is_declared(name)
        if len(column.sample) > FEW_VALUES and not any(map(is_number, column.sample)):
            return True  # saves parsing a million names
        parsed = self._parse(name)
        if not parsed.invalid:
            return False
        distinct = [cell.strip() for cell in column.factorized[0]]
        words = [distinct[index] for index in parsed.invalid]
        numbers = [distinct[index] for index in np.flatnonzero(~np.isnan(parsed.values))]
        if not numbers and not any(map(is_number, words)):
            return True
        if are_codes(words + numbers):
            return True  # only a few of them may begin with a zero
        if (
            len(parsed.invalid_rows()) <= MAX_INVALID_FRACTION * np.isfinite(parsed.by_row()).sum()
            or (len(numbers) > FEW_VALUES and len(words) <= MAX_INVALID_SPELLINGS)
            or all(map(is_number, words))
            or all(map(FAILED_NUMBER.fullmatch, words))
        ):
            self.numbers(name)  # raises for the first invalid cell
        return True

    def decimal_of(self, name: str) -> DecimalMark | None:
        """Return a numeric column's decimal mark from the strongest evidence, or ``None`` without any."""
        return self._choose_mark(name).mark

    def expect_complete(self, name: str, values: Numbers | Labels) -> None:
        """Raise if a column has a missing value."""
        if isinstance(values, Labels):
            is_missing = np.array([text is None for text in values.texts])[values.codes]
        else:
            is_missing = np.isnan(values)
        if is_missing.any():
            row = int(is_missing.argmax())
            remedy = "Remove the rows without a value."
            if cell := self._cell(name, row).strip():
                remedy += f" {cell!r} is read as missing: rename it if it is a category."
            got = Words(f"an empty cell in {self.place(row)}")
            expect(False, name, "present in every row", got, remedy)

    def expect_float32(self, name: str, encoded: Numbers) -> None:
        """Raise if a column's encoded values would overflow, which makes the model's outputs NaN."""
        if max(encoded.max(), -encoded.min()) > float(np.finfo(np.float32).max):
            row = int(np.abs(encoded).argmax())
            remedy = "Correct the cell."
            self.reject_cell(name, "within the range of float32 once encoded", row, remedy)

    def reject_cell(self, name: str, expected: str, row: int, remedy: str) -> None:
        """Raise an error about one cell."""
        got = Words(f"{reprlib.repr(self._cell(name, row))} in {self.place(row)}")
        expect(False, name, expected, got, remedy)

    def place(self, row: int) -> str:
        """Name a row and its table for a message."""
        return f"{self.locate(row)} of {self.origin}"

    def fingerprint(self, names: Iterable[str] | None = None) -> str:
        """Hash the values in the given columns, by default all, regardless of their notation."""
        digest = hashlib.sha256()
        for name in self.columns if names is None else names:
            digest.update(name.encode("utf-8", "surrogatepass") + b"\0")
            if self.is_numeric(name):
                digest.update(np.ascontiguousarray(self._parse(name).by_row()).data)
            else:
                _, texts, codes = self.labels(name)
                cells = np.array([*map(str, texts)], dtype=object)[codes].tolist()
                digest.update("\0".join(cells).encode("utf-8", "surrogatepass"))
        return digest.hexdigest()

    def expect_column(self, name: str, argument: str = "path") -> None:
        """Raise for an unknown column name, suggesting the closest match."""
        if name in self.columns:
            return
        known = ", ".join(list(self.columns)[:20]) + (", …" if len(self.columns) > 20 else "")
        remedy = suggestion(name, self.columns) or f"Available columns: {known}."
        if self.is_unsplit():
            remedy = f"{remedy} {SINGLE_COLUMN}"
        expected = f"a column of {self.origin}"
        got = name
        if argument == "path":
            expected = f"a table with the column {name!r}"
            got = Words(f"{self.origin} without it")
        expect(False, argument, expected, got, remedy)

    @cached_property
    def _shown_decimals(self) -> dict[str, DecimalMark]:
        """The decimal marks of the numeric columns that leave no doubt about theirs."""
        texts = {name: each for name, each in self.columns.items() if isinstance(each, Cells)}
        return shown_marks(texts)

    def _choose_mark(self, name: str) -> Choice:
        column = self._column(name)
        if self.decimal is not None or not isinstance(column, Cells):
            return Choice(self.decimal)
        parsed = column.parsed
        if parsed.decimal is not None and not parsed.is_ambiguous:
            return Choice(parsed.decimal)
        fitted = self.fitted_decimals
        if self.delimiter is None:
            return Choice(fitted.get(name, "."))
        shown = self._shown_decimals
        if name in fitted and all(fitted.get(other, mark) == mark for other, mark in shown.items()):
            return Choice(fitted[name])
        return choose_mark(column, shown.values(), self.delimiter)

    def _column(self, name: str) -> NDArray[Any] | Cells:
        if self.is_sparse and name not in self.columns and re.fullmatch(r"x\d+", name):
            return np.zeros(len(self))
        self.expect_column(name)
        return self.columns[name]

    def _is_declared(self, name: str) -> bool:
        return name in self.categorical or name in self.strings

    def _cell(self, name: str, row: int) -> str:
        column = self._column(name)
        if isinstance(column, Cells):
            return column.slice(row, row + 1)[0]
        return number_text(column[row].item()) or ""

    def _parse(self, name: str) -> Parsed:
        column = self._column(name)
        if not isinstance(column, Cells):
            return Parsed(column.astype(np.float64, copy=False))
        parsed = column.parsed
        if parsed.decimal is None:
            return parsed
        mark, is_doubtful = self._choose_mark(name)
        if mark is None:
            return parsed
        if is_doubtful and not parsed.invalid:
            doubt = describe_doubt(name, column, mark)
            warn_at_user_line(f"In {self.origin}, {doubt}: set `decimal` to '.' or ','.")
        return column.parsed_with(mark)

    def _normalize(self, name: str, column: Cells) -> list[str | None]:
        """Return the label of each distinct cell."""
        written, codes = column.factorized
        texts = [unicodedata.normalize("NFC", cell.strip()) for cell in written]
        if not self.is_numeric(name):
            missing = {""} if self._is_declared(name) else MISSING
            return [None if text.lower() in missing else text for text in texts]
        values = np.empty(len(written))
        values[codes] = self._parse(name).by_row()
        numbers = dict(zip(texts, values.tolist(), strict=True))
        # 2 and 2.0 are one label, but versions 1.1 and 1.10 are two, as are IDs that float64 rounds.
        fractions = [value for value in numbers.values() if value % 1 > 0]
        if len(set(fractions)) < len(fractions) or (np.abs(values) >= 2**53).any():
            return [None if np.isnan(numbers[text]) else text for text in texts]
        return [number_text(numbers[text]) for text in texts]


def are_codes(texts: Sequence[str]) -> bool:
    """Return whether all texts are ASCII digits of one width, such as postal codes."""
    digits = "".join(texts)
    return digits.isascii() and digits.isdigit() and len(set(map(len, texts))) == 1


def expect_unique(names: Iterable[str]) -> None:
    """Raise if a column name occurs twice."""
    twice = [name for name, count in Counter(names).items() if count > 1]
    remedy = "Give each column a unique name. A CSV file needs a header."
    expect(not twice, "path", "a table with unique column names", twice, remedy)
