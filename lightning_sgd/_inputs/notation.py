"""How numbers and missing values are written in a cell."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Literal, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

Numbers: TypeAlias = NDArray[np.float64]
Codes: TypeAlias = NDArray[np.integer[Any]]
DecimalMark: TypeAlias = Literal[".", ","]

MARKS: tuple[DecimalMark, ...] = (".", ",")
MISSING = frozenset(
    {"", "na", "n/a", "n.a.", "#n/a", "<na>", "nan", "nat", "null", "none", "?", "\\n"}
)
"""Lowercase spellings of a missing value in any column."""
MISSING_NUMBER = MISSING | {"-", "--", "–", "—", ".", "..", "-nan", "missing"}
"""Those in a numeric column. Among text, a dash may be a category."""

PLAIN_AMBIGUOUS = r"[+-]?[1-9][0-9]{0,2}[.,][0-9]{3}"
"""Matches 1.200 and 1,200, whose value depends on the decimal mark."""

_SPACES = " \u00a0\u202f\u2009"
_CURRENCY = re.compile("[$£¥\u20a0-\u20bf]")
_UNIT = re.compile(
    rf"([+(-]?){_CURRENCY.pattern}\s*(.+)|(.*?\S)\s*(?:%|{_CURRENCY.pattern})(\)?)",
)
_LEADING_ZERO = re.compile("0[0-9]")
_NO_CENTS = re.compile(r"(?<=\d[.,])[-–—]{1,2}(?=\)?$)")
_TO_ASCII = str.maketrans("−０１２３４５６７８９", "-0123456789")


def _grammar(decimal: str, thousands: str) -> re.Pattern[str]:
    grouped = rf"[1-9]\d{{0,2}}(?:[{thousands}{_SPACES}'’]\d{{3}})+"
    if thousands == ",":
        grouped += r"|[1-9]\d?(?:,\d\d)+,\d{3}"  # Indian grouping
    plain = rf"(?:\d+(?:[{decimal}]\d*)?|[{decimal}]\d+)(?:[eE][+-]?\d+)?"
    return re.compile(rf"[+-]?(?:{plain}|(?:{grouped})(?:[{decimal}]\d+)?)", re.ASCII)


_GRAMMAR = {".": _grammar(".", ","), ",": _grammar(",", ".")}
_TO_PYTHON = {
    ".": str.maketrans("", "", f",'’{_SPACES}"),
    ",": str.maketrans(",", ".", f".'’{_SPACES}"),
}


def read_number(cell: str, decimal: DecimalMark) -> float | None:
    """Read a cell as a spreadsheet does. Return NaN if it is missing and ``None`` if it is text.

    A leading zero marks an identifier, such as a postal code, which is text.

    Example:
        >>> [read_number(cell, ",") for cell in ("3,5E-05", "1.200 €", "(7)", "5 %", "-")]
        [3.5e-05, 1200.0, -7.0, 0.05, nan]
        >>> [read_number(cell, ".") for cell in ("1_000", "infinity", "0117", "1,5")]
        [None, None, None, None]
    """
    text = cell.strip()
    if not _GRAMMAR[decimal].fullmatch(text):
        text = _without_formatting(text)
        if text.lower() in MISSING_NUMBER:
            return np.nan
        if not _GRAMMAR[decimal].fullmatch(text):
            return None
    if _LEADING_ZERO.match(text):
        return None
    text = text.translate(_TO_PYTHON[decimal])
    if "%" in cell:  # an exponent rounds once, so that 0.7% is exactly 0.007
        return float(text) / 100 if "e" in text.lower() else float(f"{text}e-2")
    return float(text)


def _without_formatting(text: str) -> str:
    """Remove a currency or percent sign, and write a negative number with a leading hyphen."""
    if not text.isascii():
        text = text.translate(_TO_ASCII)
    if unit := _UNIT.fullmatch(text):
        text = "".join(unit.groups(""))
    if not text[-1:].isalnum():
        text = _NO_CENTS.sub("0", text)  # 100,- is 100,0
    if text.startswith("(") and text.endswith(")"):
        return f"-{text[1:-1]}"
    if text.endswith("-") and ("." in text or "," in text):  # 2- may be a grade
        return f"-{text[:-1]}"
    return text


def is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal mark."""
    values = (read_number(cell, mark) for mark in MARKS)
    return any(value is not None and value == value for value in values)


def is_word(cell: str) -> bool:
    """Return whether a cell is neither a number nor missing."""
    return all(read_number(cell, mark) is None for mark in MARKS)


class Parsed(NamedTuple):
    """The result of reading a column as numbers.

    Attributes:
        values: One per row or, with ``codes``, one per distinct cell. NaN for missing values and text.
        decimal: The decimal mark that was used, or ``None`` if it makes no difference.
        is_ambiguous: Whether the other mark fits equally well and gives other values.
        codes: Each row's index into ``values``.
        invalid: The indices into ``values`` of the cells that are text.
    """

    values: Numbers
    decimal: DecimalMark | None = None
    is_ambiguous: bool = False
    codes: Codes | None = None
    invalid: Sequence[int] = ()

    def by_row(self) -> Numbers:
        """Return the value of every row."""
        return self.values if self.codes is None else self.values[self.codes]

    def invalid_rows(self) -> Codes:
        """Return the rows that hold text."""
        return np.flatnonzero([] if self.codes is None else np.isin(self.codes, self.invalid))


def parse(cells: Sequence[str], codes: Codes, decimal: DecimalMark | None = None) -> Parsed:
    """Read a column's distinct cells with the given decimal mark, or with the one that fits most of them."""
    if decimal is not None:
        values = [read_number(cell, decimal) for cell in cells]
        invalid = {index for index, value in enumerate(values) if value is None}
        invalid |= _in_other_currencies(cells) | _on_other_scale(cells, values)
        return Parsed(np.array(values, dtype=np.float64), decimal, False, codes, sorted(invalid))
    point = parse(cells, codes, ".")
    has_marks = any("." in cell or "," in cell for cell in cells)
    comma = parse(cells, codes, ",") if has_marks else point
    if point.invalid != comma.invalid:
        return min(point, comma, key=lambda parsed: len(parsed.invalid))
    if np.array_equal(point.values, comma.values, equal_nan=True):
        return point._replace(decimal=None)
    # Until the table decides, the separator that occurs is read as the decimal mark.
    has_points = (np.abs(point.values) < np.abs(comma.values)).any()
    return (point if has_points else comma)._replace(is_ambiguous=True)


def _in_other_currencies(cells: Sequence[str]) -> set[int]:
    """Find the cells whose currency is not the column's most frequent one."""
    counts = Counter(_CURRENCY.findall("".join(cells)))
    others = [sign for sign, _ in counts.most_common()[1:]]
    return {index for sign in others for index, cell in enumerate(cells) if sign in cell}


def _on_other_scale(cells: Sequence[str], values: Sequence[float | None]) -> set[int]:
    """Find the numbers with a percent sign or those without, whichever are fewer: 5 beside 7% may be 5% or 500%."""
    if "%" not in "".join(cells):
        return set()
    nonzero = {index for index, value in enumerate(values) if value and value == value}
    percentages = {index for index in nonzero if "%" in cells[index]}
    return min(nonzero - percentages, percentages, key=len)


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
    found = sorted(texts)
    numbers = np.array([read_number(text, ".") for text in found], dtype=np.float64)
    if np.isnan(numbers).any():
        return found
    return [found[index] for index in numbers.argsort(kind="stable")]
