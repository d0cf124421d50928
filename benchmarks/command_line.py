"""Time the CLI: `fit` against a plain LightningCLI, and the commands that do not train.

CPU seconds of whole processes, medians of interleaved rounds; `fit` trains one step on a model of Lightning.

    python -m benchmarks.command_line
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from rich.table import Table

from benchmarks._shared import argument_parser, publish

STEPS = 100_000
PLAIN = """
import lightning.pytorch.demos.boring_classes
from lightning.pytorch.cli import LightningCLI
LightningCLI(subclass_mode_model=True, save_config_callback=None)
"""
FIT = ["fit", "--model", "BoringModel", "--trainer.accelerator", "cpu", "--trainer.max_steps", "1"]
FIT += [
    f"--trainer.{name}=false" for name in ("logger", "enable_checkpointing", "enable_progress_bar")
]


def write_metrics(folder: Path) -> None:
    """Write the log of a long run: two curves, a step size, and a validation after every thousandth step."""
    lines = ["step,train/loss,train/accuracy,lr-SGD,val/loss"]
    for step in range(STEPS):
        loss = math.exp(-step / STEPS) + 0.1 * math.sin(step)
        validation = f"{loss:.6f}" if step % 1000 == 999 else ""
        lines.append(f"{step},{loss:.6f},{1 - loss / 2:.6f},0.1,{validation}")
    (folder / "metrics.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")


def cpu_seconds(command: list[str], folder: Path) -> float:
    """Run a command, and return the time that processors worked for it."""
    # As installed: a setting of the shell may keep Python from storing compiled modules.
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    before = os.times()
    subprocess.run(command, check=True, capture_output=True, cwd=folder, env=environment)
    after = os.times()
    return sum(after[i] - before[i] for i in (2, 3))  # of children: user and system


def main() -> None:
    """Compare all in turns."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--rounds", type=int, default=5, help="timing rounds (default: 5)")
    args = parser.parse_args()
    ours = str(Path(sys.executable).with_name("lightning-sgd"))
    commands = {
        "`fit` of a plain LightningCLI": [sys.executable, "-c", PLAIN, *FIT],
        "`lightning-sgd fit`": [ours, *FIT],
        "`import lightning.pytorch`": [sys.executable, "-c", "import lightning.pytorch"],
        f"`lightning-sgd report`, {STEPS:,} steps": [ours, "report", "."],
        "`lightning-sgd list`": [ours, "list"],
    }
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_metrics(folder)
        rounds = [
            {label: cpu_seconds(command, folder) for label, command in commands.items()}
            for _ in range(args.rounds + 1)  # the first one fills the caches of the disk
        ][1:]
    seconds = {label: median(found[label] for found in rounds) for label in commands}
    plain = next(iter(seconds.values()))
    table = Table("command", "CPU seconds", "× LightningCLI")
    for label, value in seconds.items():
        table.add_row(label, f"{value:.2f}", f"{value / plain:.2f}")
    publish(args.output, table)


if __name__ == "__main__":
    main()
