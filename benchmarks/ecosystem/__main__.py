"""Try the plug-ins in the libraries of docs/compatibility.md; ``make ecosystem`` installs them and runs this."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

# Before any library is imported: no telemetry, update check or download.
os.environ.update(
    DO_NOT_TRACK="1",
    HF_HUB_DISABLE_TELEMETRY="1",
    HF_HUB_OFFLINE="1",
    LIGHTLY_DID_VERSION_CHECK="True",
    NO_ALBUMENTATIONS_UPDATE="1",
    RAY_USAGE_STATS_ENABLED="0",
    OMP_NUM_THREADS="1",
)

from benchmarks._shared import argument_parser, publish, table_head
from benchmarks.ecosystem.cells import CELLS, GOOD, judge
from benchmarks.ecosystem.libraries import LIBRARIES

RUNS = Path("runs", "ecosystem").absolute()


def try_library(name: str, plugins: list[str]) -> None:
    """Judge cells of one library, and store the verdicts in its folder."""
    library, folder = LIBRARIES[name], RUNS / name
    shutil.rmtree(folder, ignore_errors=True)
    for module in library.modules:
        import_module(module)
    verdicts = {}
    for plugin in plugins:
        verdicts[plugin] = judge(plugin, library, folder)
        print(f"{name}, {plugin}: {verdicts[plugin]}", flush=True)
    (folder / "verdicts.json").write_text(json.dumps(verdicts), encoding="utf-8")


def table(verdicts: dict[str, dict[str, str]]) -> str:
    """Return a row per library, and below them the reason of each cell that is not good."""
    lines = [
        table_head("Library", "Model", "Good", "Add a callback or strategy", "Add an optimizer")
    ]
    notes = []
    for name, row in verdicts.items():
        library, good = LIBRARIES[name], f"{list(row.values()).count(GOOD)} of {len(row)}"
        cells = f"{name} {version(name)}", library.model, good
        lines.append(f"| {' | '.join((*cells, library.trainer_line, library.optimizer_line))} |")
        notes += [f"- {name}, `{plugin}`, {text}" for plugin, text in row.items() if text != GOOD]
    return "\n".join([*lines, "", *notes]).strip() + "\n"


def main() -> None:
    """Try every library in a process of its own; exit with 1 if a cell fails, or fewer than 95% are good."""
    parser = argument_parser(__doc__)
    parser.add_argument("--library", choices=LIBRARIES, help="try only this one; writes no table")
    parser.add_argument("--plugins", choices=CELLS, nargs="+", default=list(CELLS))
    arguments = parser.parse_args()
    if arguments.library:
        try_library(arguments.library, arguments.plugins)
        return
    verdicts = {}
    for name in LIBRARIES:
        subprocess.run([sys.executable, "-m", __package__, "--library", name], check=True)
        verdicts[name] = json.loads((RUNS / name / "verdicts.json").read_text(encoding="utf-8"))
    publish(RUNS / "ecosystem.md", table(verdicts))
    cells = [text for row in verdicts.values() for text in row.values()]
    print(f"{cells.count(GOOD)} of {len(cells)} cells are good. The output of each is in {RUNS}.")
    has_failure = any(text.startswith("failed") for text in cells)
    sys.exit(has_failure or cells.count(GOOD) < 0.95 * len(cells))


if __name__ == "__main__":
    main()
