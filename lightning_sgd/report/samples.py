"""Read the samples that HardSampleMonitor has listed; anything in the file may be malformed."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from lightning_sgd._system.run_files import HARD_SAMPLES
from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import read_text

if TYPE_CHECKING:
    from pathlib import Path

HEADINGS = "index", "mean loss", "label", "prediction", "text"
MAX_ROWS = 1000


def sample_table(folder: Path, suffix: str = "") -> tuple[list[list[str]], str]:
    """Return the headings and rows without empty columns, and a sentence if the file is damaged."""
    name = HARD_SAMPLES.format(suffix=suffix)
    try:
        rows = json.loads(read_text(folder / name, folder=folder))[:MAX_ROWS]
        columns = [list(map(printable, each)) for each in zip(HEADINGS, *rows, strict=True)]
    except FileNotFoundError:
        return [], ""
    except (ValueError, TypeError, KeyError, RecursionError):
        return [], f"{name} cannot be read."
    return [list(row) for row in zip(*(each for each in columns if any(each[1:])), strict=True)], ""
