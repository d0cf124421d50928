"""Keep the measurements in a JSON file, and make the table from them."""

from __future__ import annotations

import json
import math
import platform
from dataclasses import asdict
from textwrap import fill
from typing import TYPE_CHECKING, Any

from benchmarks._shared import machine, table_head, table_row

from .contenders import CONTENDERS
from .workload import CONTEXT, NUM_HOSTS, RANKS_PER_HOST, Settings, Transformer

if TYPE_CHECKING:
    from pathlib import Path

TITLES = (
    *("contender", "steps", "MB per step and host", "× fewer than DDP", "s per step"),
    *("time computing", "s to loss {:g}", "loss at step {}", "last loss"),
)


class Results:
    """The rows in a folder's ``netlab_transformer.json``, if they were measured with these settings."""

    def __init__(self, folder: Path, settings: Settings) -> None:
        self.file, self.settings = folder / "netlab_transformer.json", settings
        saved = json.loads(self.file.read_text(encoding="utf-8")) if self.file.exists() else {}
        if saved.get("settings") != asdict(settings):
            saved = {"conditions": conditions(settings), "rows": {}}
        self.conditions: str = saved["conditions"]
        self.rows: dict[str, dict[str, Any]] = saved["rows"]

    def table(self, target_loss: float) -> str:
        """Make the Markdown table; a dash stands for what is unknown."""
        compute = self.rows.get("compute", {}).get("seconds_per_step", math.nan)
        ddp = self.rows.get("ddp", {}).get("bytes_per_step", math.nan)
        common_step = CONTENDERS["ddp"].num_periods * self.settings.period
        lines = [table_head(*TITLES).format(target_loss, common_step)]
        for row in (self.rows[name] for name in CONTENDERS if name in self.rows):
            sent, seconds = row["bytes_per_step"], row["seconds_per_step"]
            losses = {step: loss for step, _, loss in row["curve"]}
            cells = [row["label"], str(row["num_steps"]), f"{sent / 1e6:.3f}"]
            cells += [_number(ddp / sent, ".0f") if losses else "–", f"{seconds:.3f}"]
            cells.append(_number(compute / seconds, ".1%"))
            if losses:
                cells.append(_number(time_to(row["curve"], target_loss), ".0f", "not reached"))
                cells += [f"{losses[step]:.3f}" for step in (common_step, row["num_steps"])]
            lines.append(table_row(*cells, *["–"] * (len(TITLES) - len(cells))))
        return "\n".join(lines)

    def write(self, target_loss: float) -> None:
        """Write the JSON file and the Markdown file beside it."""
        self.file.parent.mkdir(parents=True, exist_ok=True)
        head = json.dumps({"settings": asdict(self.settings), "conditions": self.conditions})
        rows = ",\n".join(f'"{name}": {json.dumps(row)}' for name, row in self.rows.items())
        self.file.write_text(f'{head[:-1]}, "rows": {{\n{rows}\n}}}}\n', encoding="utf-8")
        page = f"{self.table(target_loss)}\n\n{fill(self.conditions, 120)}\n"
        self.file.with_suffix(".md").write_text(page, encoding="utf-8")


def time_to(curve: list[tuple[int, float, float]], target_loss: float) -> float:
    """Return the seconds at which the loss first crosses the target, interpolated linearly; NaN if it never does."""
    for index, (_, seconds, loss) in enumerate(curve):
        if loss <= target_loss:
            if index == 0:
                return seconds
            _, earlier, higher = curve[index - 1]
            return earlier + (seconds - earlier) * (higher - target_loss) / (higher - loss)
    return math.nan


def conditions(settings: Settings) -> str:
    """Describe the workload and this machine."""
    num_parameters = sum(param.numel() for param in Transformer(settings).parameters())
    return (
        f"{NUM_HOSTS} hosts of {RANKS_PER_HOST} ranks, {settings.rate} between hosts, on one machine, "
        f"gloo. {num_parameters:,} parameters in "
        f"float32, {settings.batch_size} sequences of {CONTEXT} bytes per rank and step from the manual of Python "
        f"{platform.python_version()}, AdamW with learning rate {settings.lr:g}, period {settings.period}. Losses are "
        f"on held-out text, in nats per byte. One run. {machine()}"
    )


def _number(value: float, spec: str, unknown: str = "–") -> str:
    return unknown if math.isnan(value) else format(value, spec)
