"""Read a table from a file, from memory or from scikit-learn's bundled datasets."""

from __future__ import annotations

import csv
import gzip
import io
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from lightning_sgd._validation import Words, expect
from lightning_sgd.data.tables.columns import (
    Table,
    column_of,
    column_of_texts,
    has_decimal_comma,
    with_decimal_points,
)

SKLEARN = "sklearn:"
SKLEARN_SETS = ("breast_cancer", "diabetes", "digits", "iris", "wine")
DELIMITERS = ",;\t|"


def read_table(source: Any) -> Table:
    """Read a table.

    Args:
        source: A file, ``sklearn:`` with the name of a data set, or a table in memory: a DataFrame, a dictionary of
            columns, an array of shape (n, d), or ``(X, y)``.

    Raises:
        ValueError: If the source is not a valid table. The message names the row and column.
        ImportError: If a library is missing.
    """
    if not isinstance(source, str):
        return _check(_as_table("the table", _from_memory(source)))
    if source.startswith(SKLEARN):
        return _check(_from_sklearn(source))
    path = Path(source)
    name = path.name.lower().removesuffix(".gz")
    reader = next((read for suffix, read in READERS.items() if name.endswith(suffix)), None)
    expect(
        reader is not None,
        "path",
        f"a file whose name ends with one of {', '.join(READERS)}",
        source,
        f"Rename it, or use a scikit-learn dataset such as {SKLEARN}iris.",
    )
    expect(path.is_file(), "path", "a file", source, "No such file exists; check the path.")
    assert reader is not None
    return _check(reader(path))


def _check(table: Table) -> Table:
    lengths = {name: len(column) for name, column in table.columns.items()}
    expect(bool(lengths), "path", "a table with columns", Words("none"), "Is it the right file?")
    expect(
        len(set(lengths.values())) == 1,
        "path",
        "a table with columns of equal length",
        lengths,
        "Pad the shorter columns.",
    )
    expect(len(table) > 0, "path", "a table with rows", Words("none"), "Is it the right file?")
    return table


def _read_csv(path: Path) -> Table:
    unpack: Any = gzip.open if path.name.lower().endswith(".gz") else open
    with unpack(path, "rb") as file:
        content = file.read()
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        row = content[: error.start].count(b"\n") + 1
        remedy = "Save it as UTF-8, for example from a spreadsheet as 'CSV UTF-8'."
        expect(
            False, "path", "in UTF-8", Words(f"other bytes in line {row} of {path.name}"), remedy
        )
    remedy = "Save it as UTF-8; it may be in UTF-16, or damaged."
    expect("\0" not in text, "path", "a text file", Words(f"NUL bytes in {path.name}"), remedy)
    header = text.partition("\n")[0]
    delimiter = max(DELIMITERS, key=header.count)
    rows = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter)
    names = [name.strip() for name in next(rows, [])]
    _expect_names(names, path.name)
    cells: list[Sequence[str]] = list(zip(*_complete(rows, len(names), path.name), strict=True))
    # A file with a header alone has no columns for `zip`.
    given = dict(zip(names, cells or [()] * len(names), strict=True))
    # One text for each column takes no more memory than the file.
    written = {name: "\0".join(column) for name, column in given.items()}
    commas = None
    if delimiter == ";":  # as spreadsheets write it where the comma is taken by numbers
        commas = [name for name in names if has_decimal_comma(given[name])]
        given |= {name: with_decimal_points(given[name]) for name in commas}
    columns = {name: column_of_texts(column) for name, column in given.items()}
    return Table(path.name, columns, first_row=2, written=written, decimal_commas=commas)


def _complete(rows: Iterable[list[str]], num_columns: int, origin: str) -> Iterable[list[str]]:
    """Yield the rows of a file, rejecting any with the wrong number of cells."""
    # Empty lines are counted, as a spreadsheet counts them, but only at the end are they no mistake.
    empty = None
    for number, row in enumerate(rows, start=2):
        if not row:
            empty = empty or number
            continue
        num_cells, wrong = (len(row), number) if empty is None else (0, empty)
        expect(
            num_cells == num_columns,
            "path",
            f"a table with {num_columns} cells in every row, as its header has",
            Words(f"{num_cells} in row {wrong} of {origin}"),
            "Quote any cell that contains the delimiter.",
        )
        yield row


def _expect_names(names: list[str], origin: str) -> None:
    twice = [name for name, count in Counter(names).items() if count > 1]
    remedy = "Give each column a unique name. In a file, the first row is the header."
    expect(not twice, "path", "a table with unique column names", twice, remedy)
    expect(bool(names), "path", "a table with a header", Words(f"an empty {origin}"), remedy)


def _read_parquet(path: Path) -> Table:
    try:
        from pyarrow import parquet, types
    except ImportError as error:
        raise ImportError(
            f"{path.name} is a Parquet file, which needs pyarrow: pip install 'lightning-sgd[tables]'."
        ) from error
    columns = {}
    content = parquet.read_table(path)
    for name in content.column_names:
        column = content[name]
        if types.is_dictionary(column.type):
            column = column.cast(column.type.value_type)
        columns[name] = column.to_numpy()
    return _as_table(path.name, columns)


def _read_npy(path: Path) -> Table:
    return _as_table(path.name, _from_memory(_load(path)))


def _read_npz(path: Path) -> Table:
    with _load(path) as arrays:
        return _as_table(path.name, _from_memory(dict(arrays)))


def _load(path: Path) -> Any:
    try:
        return np.load(path, allow_pickle=False)  # a pickle runs code
    except ValueError as error:
        remedy = "Save arrays of numbers or text, not of objects."
        expect(False, "path", "a NumPy file", Words(f"{path.name}: {error}"), remedy)


READERS: Mapping[str, Callable[[Path], Table]] = {
    ".csv": _read_csv,
    ".tsv": _read_csv,
    ".parquet": _read_parquet,
    ".npy": _read_npy,
    ".npz": _read_npz,
}


def _from_sklearn(source: str) -> Table:
    name = source.removeprefix(SKLEARN)
    expect(
        name in SKLEARN_SETS,
        "path",
        f"{SKLEARN} with one of {', '.join(SKLEARN_SETS)}",
        source,
        "These need no download.",
    )
    try:
        from sklearn import datasets
    except ImportError as error:
        raise ImportError(
            f"{source} needs scikit-learn: pip install 'lightning-sgd[tables]'."
        ) from error
    found = getattr(datasets, f"load_{name}")()
    columns = dict(zip(map(str, found.feature_names), map(column_of, found.data.T), strict=True))
    names = getattr(found, "target_names", None)
    if names is None:
        return Table(source, {**columns, "target": column_of(found.target)})
    # As text, so that predictions are "setosa" and not 0, and so that it is clear that these are classes.
    texts = np.array([str(name) for name in names], dtype=object)
    return Table(source, {**columns, "target": texts[found.target]})


def _as_table(origin: str, given: Mapping[str, Any]) -> Table:
    """Make a table of arrays, or of series of pandas and polars."""
    arrays = {name: np.asarray(values) for name, values in given.items()}
    return Table(
        origin,
        {name: column_of(array) for name, array in arrays.items()},
        written={name: array for name, array in arrays.items() if array.dtype.kind != "f"},
        categorical=[name for name, values in given.items() if is_categorical(values)],
    )


def is_categorical(values: Any) -> bool:
    """Return whether a pandas or polars series has a categorical dtype."""
    return str(getattr(values, "dtype", "")).startswith(("category", "Categorical", "Enum"))


def _from_memory(source: Any) -> dict[str, Any]:
    if isinstance(source, tuple) and len(source) == 2:
        inputs, target = source
        named = (
            inputs if hasattr(inputs, "columns") or isinstance(inputs, Mapping) else {"x": inputs}
        )
        return {**_from_memory(named), "target": target}
    if hasattr(source, "column_names"):  # of pyarrow
        return {name: source[name].to_numpy() for name in source.column_names}
    if hasattr(source, "columns"):  # of pandas and polars
        _expect_names(list(map(str, source.columns)), "table")
        return {str(name): source[name] for name in source.columns}
    if isinstance(source, Mapping):
        columns: dict[str, Any] = {}
        for name, values in source.items():
            columns |= _named(str(name), np.asarray(values))
        return columns
    array = np.asarray(source)
    if array.dtype.names:
        return {name: array[name] for name in array.dtype.names}
    is_table = array.ndim == 2
    got = Words(f"a {type(source).__name__} of shape {array.shape}")
    remedy = (
        "Pass a file, a DataFrame, a dictionary of columns, or an array with one row per sample."
    )
    expect(is_table, "path", "a table", got, remedy)
    return _named("x", array)


def _named(name: str, values: Any) -> dict[str, Any]:
    """Name the columns of an array: that of a vector by its own name, those of a matrix by numbers behind it."""
    if values.ndim == 1:
        return {name: values}
    expect(
        values.ndim == 2,
        name,
        "a column or a matrix",
        Words(f"an array of shape {values.shape}"),
        "Flatten it to a row for each sample.",
    )
    return {f"{name}{place}": column for place, column in enumerate(values.T)}
