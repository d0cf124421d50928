"""Read svmlight, LIBSVM and LETOR files with scikit-learn."""

from __future__ import annotations

import io
import re
from codecs import BOM_UTF8
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np

from lightning_sgd._inputs.csv_syntax import open_binary
from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.data.tables.columns import Table

if TYPE_CHECKING:
    from pathlib import Path

SUFFIXES = (".svm", ".svmlight", ".libsvm", ".letor")
LINES_PER_PART = 4096
"""Reading in parts bounds the search for an invalid line, which scikit-learn does not name."""
MAX_CELLS = 2**31
"""Features are dense. This many take 16 GiB."""


def is_svmlight(path: Path) -> bool:
    """Return whether a text file starts with lines such as ``2 qid:1 1:0.5``."""
    with open_binary(path) as file:
        lines = file.read(2**16).removeprefix(BOM_UTF8).splitlines()
    rows = [row for line in lines if (row := line.partition(b"#")[0].strip())]
    # A row of zeros is only a label.
    first = next((row for row in rows if not re.fullmatch(rb"[-+.\d]+", row)), b"")
    return re.match(rb"[-+.,\deE]+\s+(qid|\d+):", first) is not None


def read_svmlight(path: Path) -> Table:
    """Read the columns ``target``, ``qid`` if the file has queries, and ``x7`` for feature index 7."""
    parts = []
    with open_binary(path) as file:
        numbered = enumerate(file, start=1)
        while lines := dict(islice(numbered, LINES_PER_PART)):
            parts.append(_load(lines, path.name))
    expect(bool(parts), "path", "a table with rows", Words("none"), "Is it the right file?")
    matrices, targets, queries = zip(*parts, strict=True)
    target = np.concatenate(targets)
    query = np.concatenate(queries)
    got = Words(f"{len(query)} in {len(target)} rows of {path.name}")
    remedy = "Add the others."
    expect(len(query) in (0, len(target)), "qid", "present in every row or in none", got, remedy)
    used = np.unique(np.concatenate([np.unique(matrix.indices) for matrix in matrices]))
    got = Words(f"{len(target)} rows of {len(used)} features in {path.name}")
    remedy = "Features are stored densely: select fewer, or reduce them with TruncatedSVD."
    expect(len(target) * len(used) <= MAX_CELLS, "path", f"at most {MAX_CELLS} cells", got, remedy)
    dense = np.zeros((len(used), len(target)))
    start = 0
    for matrix in matrices:
        entries = matrix.tocoo()
        dense[used.searchsorted(entries.col), start + entries.row] = entries.data
        start += matrix.shape[0]
    columns = {f"x{index}": column for index, column in zip(used, dense, strict=True)}
    columns["target"] = target
    if not len(query):
        return Table(path.name, columns, is_sparse=True)
    return Table(path.name, {**columns, "qid": query}, group="qid", is_sparse=True)


def _load(lines: dict[int, bytes], origin: str) -> Any:
    """Parse lines, given by their numbers, into a sparse matrix, targets and query IDs."""
    try:
        from sklearn.datasets import load_svmlight_file
    except ImportError as error:
        raise ImportError(
            f"{origin} is an svmlight file, which needs scikit-learn: pip install 'lightning-sgd[tables]'."
        ) from error
    content = io.BytesIO(b"".join(lines.values()).removeprefix(BOM_UTF8))
    try:
        # Guessing the base would shift all features of a file in which index 0 happens to be absent.
        return load_svmlight_file(content, zero_based=True, query_id=True)
    except (ValueError, OverflowError) as error:
        cause = str(error).rstrip(".")
    if len(lines) > 1:
        for number, line in lines.items():
            _load({number: line}, origin)
    got = Words(f"an error in line {min(lines)} of {origin}: {cause}")
    remedy = "Write each row as 'target qid:1 index:value ...', with ascending indices."
    return expect(False, "path", "in svmlight format", got, remedy)
