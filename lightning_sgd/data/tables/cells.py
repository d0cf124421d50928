"""The cells of one column, as text whose type is not yet known."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import cached_property
from itertools import compress, pairwise
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd._inputs.notation import (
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


class Cells(ABC):
    """A column of strings. Subclasses store it compactly and convert plain numbers in bulk."""

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of rows."""

    @abstractmethod
    def slice(self, start: int, stop: int) -> list[str]:
        """Return the cells of a range of rows."""

    @abstractmethod
    def take(self, rows: NDArray[np.bool_]) -> Cells:
        """Return the cells that a mask selects."""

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
        distinct, codes = self._factorize()
        return distinct, codes.astype(np.min_scalar_type(len(distinct)))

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

    def _factorize(self) -> tuple[list[str], Codes]:
        indices: dict[str, int] = {}
        codes = [indices.setdefault(cell, len(indices)) for cell in self.slice(0, len(self))]
        return list(indices), np.array(codes)

    @abstractmethod
    def _parse_plain(self, decimal: DecimalMark) -> Parsed | None:
        """Return what :func:`parse` would for a column of unformatted numbers, and ``None`` for any other."""


class PackedCells(Cells):
    """Cells in one string, which saves the 57 bytes that a list spends on each.

    Args:
        text: The concatenated cells.
        lengths: The length of each.
    """

    def __init__(self, text: str, lengths: Codes) -> None:
        self.text = text
        self.offsets = np.pad(lengths, (1, 0)).cumsum(dtype=np.min_scalar_type(len(text)))

    @classmethod
    def of(cls, cells: Sequence[str]) -> PackedCells:
        """Pack a sequence of strings."""
        return cls("".join(cells), np.fromiter(map(len, cells), np.int64, len(cells)))

    @classmethod
    def concatenate(cls, parts: Sequence[PackedCells]) -> PackedCells:
        """Join consecutive parts of a column."""
        lengths = np.concatenate([np.diff(part.offsets) for part in parts])
        return cls("".join(part.text for part in parts), lengths)

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def slice(self, start: int, stop: int) -> list[str]:
        """Return the cells of a range of rows."""
        text, offsets = self.text, self.offsets[start : stop + 1].tolist()
        return [text[first:last] for first, last in pairwise(offsets)]

    def take(self, rows: NDArray[np.bool_]) -> Cells:
        """Return the cells that a mask selects."""
        return self.of(list(compress(self.slice(0, len(self)), rows)))

    def _parse_plain(self, decimal: DecimalMark) -> Parsed | None:
        if re.search(f"[^0-9eE{decimal}+-]", self.text):
            return None
        cells = self.slice(0, len(self))
        if re.search(" 0[0-9]", " ".join(["", *cells])):
            return None
        try:
            values = np.array([float(cell.replace(",", ".") or "nan") for cell in cells])
        except ValueError:
            return None
        if decimal not in self.text:
            return Parsed(values)
        marked = (cell for cell in cells if decimal in cell)
        return Parsed(values, decimal, all(map(re.compile(PLAIN_AMBIGUOUS).fullmatch, marked)))
