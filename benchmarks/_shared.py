"""Arguments, tables and the description of the machine, for all benchmarks.

Run a benchmark from the root of the repository, as ``python -m benchmarks.NAME``.
"""

from __future__ import annotations

import argparse
import logging
import os
import platform
import shlex
import sys
import warnings
from collections.abc import Iterable
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import torch
from rich.box import MARKDOWN
from rich.console import Console

import lightning_sgd
from lightning_sgd._system.terminal import speak_to_any_terminal

if TYPE_CHECKING:
    from rich.table import Table


def argument_parser(
    doc: str | None, *, output: Literal["FILE", "FOLDER"] | Path | None = None, quick: str = ""
) -> argparse.ArgumentParser:
    """Make the parser of a benchmark.

    Args:
        doc: The docstring of its module.
        output: What ``--output`` names, or its default folder. ``None`` leaves the option out.
        quick: The help of ``--quick``, if the benchmark has that option.
    """
    speak_to_any_terminal()  # a pipe on Windows is cp1252
    parser = argparse.ArgumentParser(
        _program(), description=doc, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    if output:
        kind, default = ("FOLDER", output) if isinstance(output, Path) else (output, None)
        text = f"where to write the results (default: {default or 'only print them'})"
        parser.add_argument("--output", type=Path, default=default, metavar=kind, help=text)
    if quick:
        parser.add_argument("--quick", action="store_true", help=quick)
    return parser


def _program() -> str:
    spec = sys.modules["__main__"].__spec__
    return f"python -m {spec.name.removesuffix('.__main__')}" if spec else f"python {sys.argv[0]}"


def command() -> str:
    """Return the command of this process, as Markdown."""
    return f"`{' '.join([_program(), *map(shlex.quote, sys.argv[1:])])}`"


def silence() -> None:
    """Hide the messages and warnings of the runs."""
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    warnings.simplefilter("ignore")


def table_row(*cells: object) -> str:
    """Format one row of a Markdown table."""
    return f"| {' | '.join(map(str, cells))} |"


def table_head(*titles: object) -> str:
    """Format the first two lines of a Markdown table."""
    return f"{table_row(*titles)}\n{table_row(*['---'] * len(titles))}"


def markdown(rows: Iterable[Iterable[object]]) -> str:
    """Format a table whose first row has the titles. Cells may contain Markdown."""
    titles, *body = rows
    return "\n".join([table_head(*titles), *(table_row(*cells) for cells in body)])


def machine(device: torch.device | None = None) -> str:
    """Name the versions and the hardware, in a sentence."""
    info = Path("/proc/cpuinfo")
    lines = info.read_text(encoding="utf-8").splitlines() if info.exists() else []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    where = f"{next(names, platform.machine())} with {os.cpu_count()} cores"
    if device is not None and device.type == "cuda":
        where = torch.cuda.get_device_name(device)
    return (
        f"lightning-sgd {lightning_sgd.__version__} and torch {torch.__version__} ran on {where}."
    )


def publish(file: Path | None, *parts: str | Table, device: torch.device | None = None) -> None:
    """Print tables and paragraphs, followed by :func:`machine`, and write them to the file if there is one."""
    text = "\n\n".join([*map(_as_text, parts), machine(device)]) + "\n"
    print(text, flush=True)
    if file:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")


def _as_text(part: str | Table) -> str:
    if isinstance(part, str):
        return part.strip()
    part.box, lines = MARKDOWN, StringIO()
    # A wrapped cell would become a row of its own.
    Console(file=lines, width=10_000, color_system=None, markup=False).print(part)
    return "\n".join(map(str.rstrip, lines.getvalue().strip().splitlines()))
