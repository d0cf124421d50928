"""Which version of the package measured each result.

A benchmark writes that below its table. For studies and reproductions, ``versions.json`` has it beside a digest of the
file, so that ``make tables`` gives a file that has changed the present version.
"""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path

import lightning_sgd

RESULTS = Path(__file__).resolve().parents[1] / "results"
RECORD = RESULTS / "versions.json"
STAMP = re.compile(r"lightning-sgd (\d+\.\d+\.\d+)")


def version_of(name: str) -> str:
    """Return the version that measured a result, or several if it has rows of each."""
    file = _file_of(name)
    text = file.read_text(encoding="utf-8")
    if stamp := STAMP.search(text):
        return stamp[1]
    entry = json.loads(RECORD.read_text(encoding="utf-8")).get(name)
    is_unchanged = entry is not None and entry["digest"] == _digest(text)
    return entry["version"] if is_unchanged else lightning_sgd.__version__


def stamped(text: str, *names: str) -> str:
    """Say below a table which versions measured the results in it, unless it says so itself."""
    if STAMP.search(text):
        return text
    versions = sorted({each for name in names for each in version_of(name).split(" and ")})
    return f"{text.strip()}\n\nMeasured with lightning-sgd {' and '.join(versions)}."


def refreshed_record() -> str:
    """Return the content of ``versions.json`` for the files that exist now."""
    record = {}
    for name in sorted({x.stem for x in RESULTS.iterdir() if x.suffix in {".md", ".json"}}):
        text = _file_of(name).read_text(encoding="utf-8")
        if name != RECORD.stem and not STAMP.search(text):
            record[name] = {"version": version_of(name), "digest": _digest(text)}
    return json.dumps(record, indent=1) + "\n"


def _file_of(name: str) -> Path:
    """Prefer the table, because the names of a study's runs can change without a new measurement."""
    table = RESULTS / f"{name}.md"
    return table if table.exists() else RESULTS / f"{name}.json"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]
