"""The part of HardSampleMonitor's table that may leave the machine."""

from __future__ import annotations

import csv
import io
from operator import itemgetter
from typing import TYPE_CHECKING

from lightning.fabric.utilities.cloud_io import get_filesystem

if TYPE_CHECKING:
    from lightning_sgd._run.trackers import Tracker

SHARED_COLUMNS = "index", "score", "visits", "original_index", "ranking_score"
"""Labels, predictions and paths are training data, and stay in the run's folder."""
MAX_UPLOAD = 50_000_000
"""Bytes of the table that a tracker gets: more than a million rows."""


def send_scores(path: str, stem: str, tracker: Tracker) -> None:
    """Hand the indices and scores in a table to a tracker; of a huge one only the first rows, as other ranks wait."""
    if not tracker.takes_files:
        return
    shared = io.StringIO()
    with get_filesystem(path).open(path, "r", encoding="utf-8", newline="") as file:
        rows = csv.reader(file)
        header = next(rows, [])
        select = itemgetter(*(k for k, name in enumerate(header) if name in SHARED_COLUMNS))
        size = shared.write(",".join(select(header)) + "\n")
        for row in rows:
            if size > MAX_UPLOAD:
                stem += "_first_rows"
                break
            size += shared.write(",".join(select(row)) + "\n")
    tracker.add_file(f"{stem}.csv", shared.getvalue().encode())
