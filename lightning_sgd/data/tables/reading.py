"""Read a table from a file, from memory or from scikit-learn's bundled datasets."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from lightning_sgd._inputs.cells import Cells
from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._system.files import expand_home
from lightning_sgd.data.tables import svmlight, version1
from lightning_sgd.data.tables.columns import Table
from lightning_sgd.data.tables.csv_table import read_csv
from lightning_sgd.data.tables.frames import from_memory

VERSION = 2
"""The version of the typing rules. A fitted encoding stores it, and is always applied with the same rules."""
SKLEARN = "sklearn:"
SKLEARN_SETS = ("breast_cancer", "diabetes", "digits", "iris", "wine")
SUFFIXES = (".csv", ".tsv", ".parquet", ".npy", ".npz", ".txt", ".dat", *svmlight.SUFFIXES)


def read_table(source: Any, version: int = VERSION) -> Table:
    """Read a table.

    Args:
        source: A file, ``sklearn:`` with the name of a data set, or a table in memory: a DataFrame, a dictionary of
            columns, an array of shape (n, d), or ``(X, y)``.
        version: The version of the typing rules.
    """
    from_typed = version1.from_memory if version == 1 else from_memory
    if not isinstance(source, str):
        return _check(from_typed("the table", source))
    if source.startswith(SKLEARN):
        return _check(_from_sklearn(source))
    path = expand_home(source)
    suffix = _suffix(source)
    expect(
        suffix in SUFFIXES,
        "path",
        f"a file whose name ends with one of {', '.join(SUFFIXES)}",
        source,
        f"Save it in one of these formats, or use a scikit-learn dataset such as {SKLEARN}iris.",
    )
    expect(path.is_file(), "path", "a file", source, "No such file exists; check the path.")
    if suffix == ".parquet":
        return _check(from_typed(path.name, _load_parquet(path)))
    if suffix in (".npy", ".npz"):
        return _check(from_typed(path.name, _load_numpy(path)))
    if suffix in svmlight.SUFFIXES or (may_have_queries(source) and svmlight.is_svmlight(path)):
        return _check(svmlight.read_svmlight(path))
    return _check(version1.read_csv(path) if version == 1 else read_csv(path))


def may_have_queries(source: Any) -> bool:
    """Return whether a source is named like an svmlight file, which can declare its own groups."""
    return isinstance(source, str) and _suffix(source) in (".txt", ".dat", *svmlight.SUFFIXES)


def _suffix(source: str) -> str:
    return Path(source.lower().removesuffix(".gz")).suffix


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


def _load_parquet(path: Path) -> Any:
    try:
        from pyarrow import ArrowException, parquet
    except ImportError as error:
        raise ImportError(
            f"{path.name} is a Parquet file, which needs pyarrow: pip install 'lightning-sgd[tables]'."
        ) from error
    try:
        return parquet.read_table(path)
    except (ArrowException, OSError) as error:
        expect(False, "path", "a Parquet file", Words(f"{path.name}: {error}"), "Export it again.")


def _load_numpy(path: Path) -> Any:
    try:
        with path.open("rb") as file:
            loaded = np.load(file, allow_pickle=False)  # a pickle runs code
            return loaded if isinstance(loaded, np.ndarray) else dict(loaded)
    except (ValueError, EOFError, BadZipFile) as error:
        remedy = "Save arrays of numbers or text, not of objects."
        expect(False, "path", "a NumPy file", Words(f"{path.name}: {error}"), remedy)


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
    columns = dict(zip(map(str, found.feature_names), found.data.T, strict=True))
    names = getattr(found, "target_names", None)
    if names is None:
        return Table(source, {**columns, "target": found.target})
    # As text, so that predictions are "setosa" and not 0, and so that it is clear that these are classes.
    target = Cells.of([str(names[index]) for index in found.target])
    return Table(source, {**columns, "target": target}, categorical=["target"])
