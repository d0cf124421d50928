"""The planner's step times beside those of the network lab."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from lightning_sgd._planning.plans import Training, list_plans, with_rounds
from lightning_sgd.functional.distributed.step_time import StrategyName

if TYPE_CHECKING:
    from pathlib import Path

HEADER = ("Strategy", "100 Mbit/s", "1 Gbit/s")
DISTILGPT2: dict[str, tuple[StrategyName, int, str | None]] = {
    "DDP": ("ddp", 1, None),
    "local_sgd_int2": ("local_sgd", 4, "int2"),
}
DISTILGPT2_WEIGHTS = 21_265_152


def rows(folder: Path) -> Iterator[list[str]]:
    """Yield a row per strategy. The computation is that of the lab's run without communication."""
    lab = json.loads((folder / "netlab_text.json").read_text(encoding="utf-8"))
    links = {"100 Mbit/s, 20 ms": (0.02, 1e8), "1 Gbit/s, 1 ms": (0.001, 1e9)}
    size = {"parameters": DISTILGPT2_WEIGHTS, "ranks": 2}
    for label, rounds in DISTILGPT2.items():
        row = [label]
        for name, (latency, rate) in links.items():
            timings = lab[name]["timings"]
            compute, measured = (timings[x]["step_seconds"] for x in ("No communication", label))
            step = _step(rounds, **size, bandwidth=rate, latency=latency, step_time=compute)
            row.append(_cell(step, measured))
        yield row


def _step(rounds: tuple[StrategyName, int, str | None], **inputs: Any) -> float:
    ddp = list_plans(Training(samples=1, batch_size=1, device="cpu", **inputs), 1)[0]
    return (ddp if rounds[0] == "ddp" else with_rounds(ddp, *rounds)).step


def _cell(predicted: float, measured: float) -> str:
    error = f"{predicted / measured - 1:+.0%}".replace("-", "−")
    return f"{1e3 * predicted:,.0f} ms ({error})"
