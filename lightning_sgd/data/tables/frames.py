"""Tables whose columns have types: data frames, Arrow tables, arrays and dictionaries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from lightning_sgd._inputs.cells import Cells
from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.data.tables.columns import Table, expect_unique

if TYPE_CHECKING:
    from numpy.typing import NDArray

NULLS = frozenset({"None", "nan", "NaN", "<NA>", "NaT"})
"""How the missing values of Python, NumPy and pandas print."""


def from_memory(origin: str, source: Any) -> Table:
    """Build a table that keeps the types which its source declares."""
    given = named_columns(source)
    originals = {name: as_exact_array(values) for name, values in given.items()}
    # Parquet keeps pandas' index as a column, and its integer categories as plain integers.
    pandas = getattr(getattr(source, "schema", None), "pandas_metadata", None) or {}
    types = {
        column.get("field_name"): column["pandas_type"] for column in pandas.get("columns", ())
    }
    return Table(
        origin,
        {name: _as_column(array) for name, array in originals.items()},
        originals,
        categorical=[
            name
            for name, values in given.items()
            if is_categorical(values) or types.get(name) == "categorical"
        ],
        strings=[
            name for name in given if _is_series(given[name]) and _holds_strings(originals[name])
        ],
        index=[name for name in pandas.get("index_columns", ()) if isinstance(name, str)],
    )


def is_categorical(values: Any) -> bool:
    """Return whether a pandas, polars or Arrow column has a categorical type."""
    return _type_name(values).startswith(("categor", "enum", "dictionary"))


def as_array(values: Any) -> NDArray[Any]:
    """Convert a column as NumPy does."""
    if not hasattr(values, "dtype") and is_categorical(values):
        values = values.cast(values.type.value_type)  # or Arrow would lose the nulls
    return np.asarray(values)


def named_columns(source: Any) -> dict[str, Any]:
    """Return the unconverted columns of a table in memory."""
    if isinstance(source, tuple) and len(source) == 2:
        inputs, target = source
        has_names = hasattr(inputs, "columns") or isinstance(inputs, Mapping)
        return {**named_columns(inputs if has_names else {"x": inputs}), "target": target}
    if hasattr(source, "columns"):
        names = getattr(source, "column_names", source.columns)  # Arrow's `columns` are arrays
        expect_unique(map(str, names))
        return {str(name): source[name] for name in names}
    if isinstance(source, Mapping):
        columns: dict[str, Any] = {}
        for name, values in source.items():
            columns |= _numbered(str(name), values)
        return columns
    array = np.asarray(source)
    if array.dtype.names:
        return {name: array[name] for name in array.dtype.names}
    got = Words(f"a {type(source).__name__} of shape {array.shape}")
    remedy = (
        "Pass a file, a DataFrame, a dictionary of columns, or an array with one row per sample."
    )
    expect(array.ndim == 2, "path", "a table", got, remedy)
    return _numbered("x", array)


def _numbered(name: str, values: Any) -> dict[str, Any]:
    """Name a vector ``name``, and the columns of a matrix ``name0``, ``name1`` and so on."""
    array = np.asarray(values)
    if array.ndim == 1:
        return {name: values}
    got = Words(f"an array of shape {array.shape}")
    remedy = "Flatten it to one row per sample."
    expect(array.ndim == 2, name, "a column or a matrix", got, remedy)
    return {f"{name}{index}": column for index, column in enumerate(array.T)}


def _type_name(values: Any) -> str:
    return str(getattr(values, "dtype", getattr(values, "type", ""))).lower()


def _is_series(values: Any) -> bool:
    return hasattr(values, "to_list") or hasattr(values, "to_pylist")


def as_exact_array(values: Any) -> NDArray[Any]:
    """Convert a column to an array without changing any value."""
    array = as_array(values)
    declared = _type_name(values)
    # NumPy rounds integers with nulls to floats, drops time zones, and turns a mixed list into strings.
    is_rounded = array.dtype.kind == "f" and "int" in declared
    is_zoned = array.dtype.kind == "M" and ("tz=" in declared or "time_zone='" in declared)
    if _is_series(values) and (is_rounded or is_zoned):
        items = values.to_pylist() if hasattr(values, "to_pylist") else values.to_list()
        return np.array(items, dtype=object)
    return np.array(values, dtype=object) if array.dtype.kind == "U" else array


def _holds_strings(array: NDArray[Any]) -> bool:
    return (
        array.dtype == object
        and all(isinstance(value, str) or str(value) in NULLS for value in array)
        and any(isinstance(value, str) for value in array)
    )


def _as_column(array: NDArray[Any]) -> NDArray[Any] | Cells:
    if array.dtype.kind in "iuf":
        return array
    if array.dtype.kind == "m":
        return np.asarray(array / np.timedelta64(1, "s"))
    if array.dtype.kind == "M":
        array = array.astype("datetime64[us]")  # nanoseconds would become integers
    return Cells.of([as_text(value) for value in array.tolist()])


def as_text(value: object) -> str:
    """Format a value, as an empty string if it is missing."""
    text = str(value)
    return "" if text in NULLS and not isinstance(value, str) else text
