"""Decide whether 1.200 and 1,200 mean 1.2 or 1200, if the other cells of their column do not tell."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from lightning_sgd._inputs.notation import DecimalMark, is_number, number_text, read_number

if TYPE_CHECKING:
    from lightning_sgd._inputs.cells import Cells


class Choice(NamedTuple):
    """The decimal mark of a column.

    Attributes:
        mark: ``None`` if nothing speaks for either.
        is_doubtful: Whether the other mark fits the file as well, and gives other values.
    """

    mark: DecimalMark | None
    is_doubtful: bool = False


def shown_marks(columns: Mapping[str, Cells]) -> dict[str, DecimalMark]:
    """Return the decimal marks of the numeric columns that leave no doubt about theirs."""
    readings = {name: cells.parsed for name, cells in columns.items() if not cells.sample_has_words}
    return {
        name: parsed.decimal
        for name, parsed in readings.items()
        if parsed.decimal is not None and not parsed.is_ambiguous and not parsed.invalid
    }


def choose_mark(cells: Cells, shown: Iterable[DecimalMark], delimiter: str) -> Choice:
    """Choose by the marks that the other columns show if they agree, and otherwise by the delimiter."""
    marks = set(shown)
    if len(marks) == 1:
        return Choice(marks.pop())
    parsed = cells.parsed
    # 1.200 beside 950 is ambiguous, but a fixed format of three decimals is not.
    is_fixed = all("." in cell for cell in cells.sample if is_number(cell))
    if parsed.decimal == "." and is_fixed and delimiter != ";":
        return Choice(".")
    if delimiter == ",":
        return Choice(".", parsed.is_ambiguous)
    if delimiter == ";" and parsed.decimal == ",":
        return Choice(",", parsed.is_ambiguous)
    return Choice(None, parsed.is_ambiguous)


def describe_doubt(name: str, cells: Cells, mark: DecimalMark) -> str:
    """Say how the first ambiguous cell of a column is read with a decimal mark."""
    separator = str(cells.parsed.decimal)
    cell = next(cell for cell in cells.factorized[0] if separator in cell and is_number(cell))
    value = read_number(cell, mark)
    assert value is not None
    return (
        f"{cell.strip()!r} in `{name}` is read as {number_text(value)}, but {separator!r} may separate decimals or "
        "thousands"
    )
