"""Read a CSV file of a million rows: time relative to `pandas.read_csv`, and peak memory relative to the file.

Each measurement runs in a forked process. Times are medians of interleaved rounds, and memory is the largest growth of
the resident set. Needs Linux, pandas and pyarrow.

    python -m benchmarks.tables --output docs/results/tables_cpu.md
"""

from __future__ import annotations

import gc
import importlib
import multiprocessing
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv, parquet

from benchmarks._shared import argument_parser, publish, table_head
from lightning_sgd import TableDataModule
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.data.tables.reading import read_table

pandas = importlib.import_module("pandas")  # it has no type information


def write(path: Path, num_rows: int) -> None:
    """Write an ID, eight floats (one with gaps), two integers, two categories and a target."""
    random = np.random.default_rng(0)
    columns: dict[str, Any] = {"id": [f"h{row}" for row in range(num_rows)]}
    columns |= {f"x{n}": random.normal(0, 10 ** (n % 3), num_rows).round(4) for n in range(8)}
    columns["x0"] = pa.array(columns["x0"], mask=random.random(num_rows) < 0.1)
    columns["rooms"] = random.integers(1, 9, num_rows)
    columns["income"] = random.integers(0, 200_000, num_rows)
    columns["town"] = random.choice(["Bonn", "Köln", "Ulm", "Bad Ems"], num_rows)
    columns["sold"] = random.choice(["yes", "no"], num_rows)
    columns["target"] = random.normal(3e5, 5e4, num_rows).round(2)
    csv.write_csv(pa.table(columns), path, csv.WriteOptions(quoting_style="none"))
    parquet.write_table(pa.table(columns), path.with_suffix(".parquet"))


def read(path: Path) -> object:
    """Parse the file and convert every column except the ID, which stays text."""
    table = read_table(str(path))
    names = [name for name in table.columns if name != "id"]
    return [table.labels(name) if table.is_text(name) else table.numbers(name) for name in names]


def read_parquet(path: Path) -> object:
    """Do the same with the Parquet file beside it."""
    return read(path.with_suffix(".parquet"))


def set_up(path: Path) -> TableDataModule:
    """Read the file, split it and fit the encodings."""
    data = TableDataModule(path, ignore=["id"])
    data.setup("fit")
    return data


def first_batch(path: Path) -> object:
    """Also encode all rows and draw a training batch."""
    return next(iter(set_up(path).train_dataloader()))


def measure(task: Callable[[Path], object], path: Path, small: Path) -> tuple[float, float, int]:
    """Return wall-clock seconds, CPU seconds and the growth of the resident set in bytes."""
    import resource  # not on Windows

    task(small)  # loads the code
    before = (
        int(Path("/proc/self/statm").read_text(encoding="utf-8").split()[1])
        * resource.getpagesize()
    )
    wall, cpu = time.perf_counter(), time.process_time()
    task(path)
    wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
    return wall, cpu, 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before


def forked(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function in a new process, so that no freed memory is left over for the next one."""
    with ProcessPoolExecutor(1, multiprocessing.get_context(START_METHOD)) as pool:
        return pool.submit(function, *args).result()


def main() -> None:
    """Print a Markdown table."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows (default: a million)")
    parser.add_argument("--rounds", type=int, default=3, help="timing rounds (default: 3)")
    args = parser.parse_args()
    if START_METHOD != "fork":
        parser.error("this benchmark needs Linux: it forks, and reads memory use from /proc")
    tasks = {
        "`pandas.read_csv`": pandas.read_csv,
        "Read and convert": read,
        "Read and convert the same table in Parquet": read_parquet,
        "Read, split and fit the encodings": set_up,
        "Everything up to the first batch": first_batch,
    }
    results: dict[str, list[Any]] = {label: [] for label in tasks}
    gc.freeze()  # or each fork's garbage collector would copy the pages of all modules
    with tempfile.TemporaryDirectory() as folder:
        path, small = Path(folder, "large.csv"), Path(folder, "small.csv")
        forked(write, path, args.rows)
        forked(write, small, 500)
        size = path.stat().st_size
        for _ in range(args.rounds):
            for label, task in tasks.items():
                results[label].append(forked(measure, task, path, small))
    lines = [
        f"{args.rows:,} rows, {size / 1e6:.0f} MB; pandas {pandas.__version__}, pyarrow {pa.__version__}.\n",
        table_head(
            "Step", "CPU seconds", "CPU time / pandas", "Wall time / pandas", "Peak memory / file"
        ),
    ]
    pandas_wall, pandas_cpu, _ = np.median(results["`pandas.read_csv`"], axis=0)
    for label, rounds in results.items():
        wall, cpu, _ = np.median(rounds, axis=0)
        ratios = cpu / pandas_cpu, wall / pandas_wall, max(peak for *_, peak in rounds) / size
        lines.append(" ".join([f"| {label} |", *(f"{x:.2f} |" for x in (cpu, *ratios))]))
    publish(args.output, "\n".join(lines))


if __name__ == "__main__":
    main()
