"""Infer what a column means, and report the columns whose inferred type is probably not the intended one."""

from __future__ import annotations

import re
import reprlib
import unicodedata
from collections.abc import Sequence
from typing import Literal, TypeAlias

import numpy as np

from lightning_sgd._inputs.notation import is_number
from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd.data.tables.columns import FEW_VALUES, Table, are_codes

Task: TypeAlias = Literal["regression", "classification", "ranking"]

QUANTITY = re.compile(
    r"(\W{1,2}|[A-Z]{3} |[A-Z]{1,2}\$ ?)?\d([\d.,]|[_\s'’]\d{3})*(\D{1,12}[23]?)?"
)
"""Matches a number with any unit or qualifier, such as 12 kg, <0.5 and USD 7."""
NUM_INSPECTED = 1000


def infer_task(table: Table, target: str) -> Task:
    """Select classification for a text or binary target, and regression otherwise."""
    if not table.is_text(target):
        values = table.numbers(target)
        table.expect_complete(target, values)
        low, high = values.min(), values.max()
        is_binary = low < high and ((values == low) | (values == high)).all()
        return "classification" if is_binary else "regression"
    labels = [label for label in table.labels(target).counts() if label is not None]
    is_unique = len(labels) > max(FEW_VALUES, len(table) // 2)
    is_class_ids = all(label.isascii() and label.isdigit() for label in labels)
    looks_numeric = not is_class_ids and _looks_numeric(table, target, labels)
    if is_unique or (len(labels) > FEW_VALUES and looks_numeric):
        got = Words(f"{len(labels)} distinct texts in {len(table)} rows")
        remedy = f"{_why_text(table, target, labels)} Convert it to numbers, or set `task: classification`."
        expect(False, target, "numbers or a few classes", got, remedy)
    if looks_numeric and target not in table.categorical:
        warn_at_user_line(
            f"`{target}` looks numeric but is treated as {len(labels)} classes. {_why_text(table, target, labels)} "
            "Convert it to numbers, or set `task: classification` to confirm this."
        )
    return "classification"


def is_category(table: Table, name: str, labels: Sequence[str], num_rows: int) -> bool:
    """Return whether a text column has few enough labels for one-hot encoding, and warn if it does not."""
    if len(labels) > max(FEW_VALUES, num_rows // 10):
        warn_at_user_line(
            f"`{name}` is dropped because it has {len(labels)} distinct values in {num_rows} rows. "
            f"{_why_text(table, name, labels)} With a TableDataModule, list it in `ignore` to confirm this, or in "
            "`categorical` to keep the most frequent values."
        )
        return False
    if not are_codes(labels) and _looks_numeric(table, name, labels):
        warn_at_user_line(
            f"`{name}` looks numeric but is one-hot encoded. {_why_text(table, name, labels)} Convert it to "
            "numbers or, with a TableDataModule, list it in `categorical` to confirm this."
        )
    warn_of_similar_labels(name, labels)
    return True


def warn_of_similar_labels(name: str, labels: Sequence[str]) -> None:
    """Warn if two labels differ only in case, character width or a final period."""
    seen: dict[str, str] = {}
    for label in labels:
        other = seen.setdefault(unicodedata.normalize("NFKC", label).casefold().rstrip("."), label)
        if other != label and len(label) > 1:  # single letters are often case-sensitive codes
            warn_at_user_line(
                f"`{name}` has both {other!r} and {label!r}, which are treated as different values. "
                "If they mean the same, use one spelling."
            )
            return


def warn_of_total(table: Table, target: str) -> None:
    """Warn if one row's target is the sum of all others, as in a total row without a known label."""
    values = table.numbers(target)
    row = int(values.argmax())
    is_sum = np.isclose(2 * values[row], values.sum(), rtol=1e-6, atol=0)
    if is_sum and values.min() >= 0 and np.count_nonzero(values) > FEW_VALUES // 2:
        warn_at_user_line(
            f"`{target}` in {table.place(row)} is the sum of all other rows. Remove the row if it is a total."
        )


def warn_of_row_numbers(table: Table, names: Sequence[str]) -> None:
    """Warn about a feature with the name and the values that pandas' ``reset_index`` gives it."""
    for name in ("index", "level_0"):
        if name in names and table.is_numeric(name):
            values = table.numbers(name)
            if len(np.unique(values)) == len(values) and not (values % 1).any():
                warn_at_user_line(
                    f"`{name}` looks like row numbers, which give away the target of a sorted table. "
                    "List it in `ignore`, or rename it if it is a feature."
                )


def _looks_numeric(table: Table, name: str, labels: Sequence[str]) -> bool:
    """Return whether most of a text column's labels, or most of its cells, are numbers or quantities."""
    if len(labels) <= 2:  # two categories say as much as two numbers
        return False
    if len(labels) <= FEW_VALUES // 2 and all(map(is_number, labels)) and name in table.strings:
        return False  # text only by declaration, such as versions
    some = labels[:NUM_INSPECTED]
    quantities = [label for label in some if is_number(label) or QUANTITY.fullmatch(label)]
    if len(quantities) < 2:  # a single one, such as 4WD, is a name
        return False
    counts = table.labels(name).counts()
    num_cells = sum(counts[label] for label in quantities)
    return len(quantities) > len(some) / 2 or num_cells > (len(table) - counts[None]) / 2


def _why_text(table: Table, name: str, labels: Sequence[str]) -> str:
    word = next((label for label in labels if not is_number(label)), None)
    if word is None and name in table.strings:
        return "Its declared type is text."
    return f"{reprlib.repr(word or labels[0])} is not read as a number."
