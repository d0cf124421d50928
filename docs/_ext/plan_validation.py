"""The planner's step times beside those of the network lab: the last table of ``docs/plan.md``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

from lightning_sgd.cli.plan_model import LATENCY
from lightning_sgd.functional.distributed.step_time import (
    BYTES_PER_ELEMENT,
    Link,
    StrategyName,
    waiting_times,
)

if TYPE_CHECKING:
    from pathlib import Path

HEADER = ("Model", "Strategy", "100 Mbit/s", "1 Gbit/s")
DIGITS: dict[str, tuple[StrategyName, int]] = {
    "DDP": ("ddp", 1),
    "Local SGD, H = 4": ("local_sgd", 4),
    "Gossip-PGA, H = 8": ("gossip_pga", 8),
    "Overlap Local-SGD, H = 2": ("overlap_local_sgd", 2),
}
DISTILGPT2: dict[str, tuple[StrategyName, int, str | None]] = {
    "DDP": ("ddp", 1, None),
    "Local SGD, int2, compensated": ("local_sgd", 4, "int2"),
}
DISTILGPT2_WEIGHTS = 21_265_152


def rows(folder: Path) -> Iterator[list[str]]:
    """Yield a row per model and strategy. The computation is that of the lab's run without communication."""
    yield from _digits(folder)
    yield from _distilgpt2(folder)


def _digits(folder: Path) -> Iterator[list[str]]:
    lab = json.loads((folder / "netlab.json").read_text(encoding="utf-8"))
    seconds = {(x["rate"], x["label"]): x["ms"] / 1e3 for x in lab["rows"] if not x["straggles"]}
    num_bytes = 4 * lab["num_parameters"]
    for label, (strategy, period) in DIGITS.items():
        row = ["Digits, 4 hosts", label]
        for name, link in (("100mbit", Link(LATENCY, 1e8)), ("1gbit", Link(LATENCY, 1e9))):
            compute = seconds[name, "no exchange"]
            waiting = waiting_times(link.costs(lab["num_hosts"], num_bytes), compute, num_bytes)
            row.append(_cell(compute + waiting[strategy].seconds(period), seconds[name, label]))
        yield row


def _distilgpt2(folder: Path) -> Iterator[list[str]]:
    lab = json.loads((folder / "netlab_text.json").read_text(encoding="utf-8"))
    links = {"100 Mbit/s, 20 ms": Link(0.02, 1e8), "1 Gbit/s, 1 ms": Link(0.001, 1e9)}
    for label, (strategy, period, compression) in DISTILGPT2.items():
        row = ["distilgpt2, 2 hosts", label]
        num_bytes = round(BYTES_PER_ELEMENT[compression] * DISTILGPT2_WEIGHTS)
        for name, link in links.items():
            timings = lab[name]["timings"]
            compute, measured = (timings[x]["step_seconds"] for x in ("No communication", label))
            waiting = waiting_times(link.costs(2, num_bytes), compute, num_bytes)
            row.append(_cell(compute + waiting[strategy].seconds(period), measured))
        yield row


def _cell(predicted: float, measured: float) -> str:
    error = f"{predicted / measured - 1:+.0%}".replace("-", "−")
    return f"{1e3 * predicted:,.0f} ms ({error})"
