"""The cells of one column, as text whose type is not yet known."""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from functools import cached_property
from itertools import compress, pairwise
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd._inputs.notation import (
    MISSING_NUMBER,
    PLAIN_AMBIGUOUS,
    Codes,
    DecimalMark,
    Parsed,
    is_word,
    parse,
)

if TYPE_CHECKING:
    from numpy.typing import NDArray

NUM_SAMPLED = 200
"""The number of leading cells that are inspected before a whole column is."""


class Cells:
    """A column of strings. They are stored as one, which saves the 57 bytes that a list spends on each.

    Args:
        text: The concatenated cells.
        lengths: The length of each.
    """

    def __init__(self, text: str, lengths: Codes) -> None:
        self.text = text
        self.offsets = np.pad(lengths, (1, 0)).cumsum(dtype=np.min_scalar_type(len(text)))

    @classmethod
    def of(cls, cells: Sequence[str]) -> Cells:
        """Pack a sequence of strings."""
        return cls("".join(cells), np.fromiter(map(len, cells), np.int64, len(cells)))

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def slice(self, start: int, stop: int) -> list[str]:
        """Return the cells of a range of rows."""
        text = self.text
        offsets = self.offsets[start : stop + 1].tolist()
        return [text[first:last] for first, last in pairwise(offsets)]

    def take(self, rows: NDArray[np.bool_]) -> Cells:
        """Return the cells that a mask selects."""
        return self.of(list(compress(self.slice(0, len(self)), rows)))

    def count(self, cell: str) -> int:
        """Count the occurrences of a cell."""
        distinct, codes = self.factorized
        return int(np.count_nonzero(codes == distinct.index(cell))) if cell in distinct else 0

    def is_blank(self) -> NDArray[np.bool_]:
        """Return which cells hold nothing but spaces and tabs."""
        return np.array([not cell.strip(" \t") for cell in self.slice(0, len(self))], dtype=bool)

    @cached_property
    def sample(self) -> set[str]:
        """The distinct cells among the first rows."""
        return set(self.slice(0, NUM_SAMPLED))

    @cached_property
    def sample_has_words(self) -> bool:
        """Whether the first rows already show that not every cell is a number."""
        return any(map(is_word, self.sample))

    @cached_property
    def factorized(self) -> tuple[list[str], Codes]:
        """The distinct cells in order of appearance, and each row's index among them."""
        indices: dict[str, int] = {}
        codes = [indices.setdefault(cell, len(indices)) for cell in self.slice(0, len(self))]
        return list(indices), np.array(codes, dtype=np.min_scalar_type(len(indices)))

    @cached_property
    def parsed(self) -> Parsed:
        """The cells as numbers, with the decimal mark that fits best."""
        # A few short values, such as 0 and 1, take less memory as codes than as float64.
        is_narrow = len(self.sample) > 1 and max(map(len, self.sample)) <= 3
        if not is_narrow and not self.sample_has_words:
            plain = self._parse_plain("," if any("," in cell for cell in self.sample) else ".")
            if plain is not None:
                return plain
        return parse(*self.factorized)

    def parsed_with(self, decimal: DecimalMark) -> Parsed:
        """Return the cells as numbers with the given decimal mark."""
        if self.parsed.decimal in (None, decimal):
            return self.parsed._replace(is_ambiguous=False)
        return self._parsed_with_other_mark

    @cached_property
    def _parsed_with_other_mark(self) -> Parsed:
        return parse(*self.factorized, "," if self.parsed.decimal == "." else ".")

    def _parse_plain(self, decimal: DecimalMark) -> Parsed | None:
        """Return what :func:`parse` would for unformatted numbers and missing values, and ``None`` for other cells."""
        cells = self.slice(0, len(self))
        other_character = re.compile(f"[^0-9eE{decimal}+-]")
        if other_character.search(self.text):
            stripped = map(str.strip, cells)
            cells = ["" if cell.lower() in MISSING_NUMBER else cell for cell in stripped]
            if other_character.search("".join(cells)):
                return None
        text = " ".join(["", *cells])
        if re.search(" 0[0-9]", text):
            return None
        with_points = text.replace(",", ".").split(" ")[1:] if decimal == "," else cells
        try:
            values = np.array([float(cell or "nan") for cell in with_points])
        except ValueError:
            return None
        if decimal not in text:
            return Parsed(values)
        marked = (cell for cell in cells if decimal in cell)
        return Parsed(values, decimal, all(map(re.compile(PLAIN_AMBIGUOUS).fullmatch, marked)))


class CellWriter:
    """Collects the cells of a column in parts."""

    def __init__(self) -> None:
        self._texts: list[str] = []
        self._lengths = array("I")

    def extend(self, cells: Sequence[str]) -> None:
        """Append cells."""
        self._texts.append("".join(cells))
        self._lengths.extend(map(len, cells))

    def pack(self) -> Cells:
        """Return all cells."""
        return Cells("".join(self._texts), np.asarray(self._lengths))
