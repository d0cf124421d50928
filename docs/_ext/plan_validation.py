"""The planner's step times beside those of the network lab, for ``docs/evidence.md``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from lightning_sgd._planning.plans import Training, list_plans, with_rounds
from lightning_sgd.functional.distributed.step_time import StrategyName

if TYPE_CHECKING:
    from pathlib import Path

HEADER = ("Model", "Strategy", "100 Mbit/s", "1 Gbit/s")
DIGITS: dict[str, tuple[StrategyName, int, str | None]] = {
    "DDP": ("ddp", 1, None),
    "Local SGD, H = 4": ("local_sgd", 4, None),
    "Overlap Local-SGD, H = 2": ("overlap_local_sgd", 2, None),
}
DISTILGPT2: dict[str, tuple[StrategyName, int, str | None]] = {
    "DDP": ("ddp", 1, None),
    "local_sgd_int2": ("local_sgd", 4, "int2"),
}
DISTILGPT2_WEIGHTS = 21_265_152


def rows(folder: Path) -> Iterator[list[str]]:
    """Yield a row per model and strategy. The computation is that of the lab's run without communication."""
    yield from _digits(folder)
    yield from _distilgpt2(folder)


def _digits(folder: Path) -> Iterator[list[str]]:
    lab = json.loads((folder / "netlab.json").read_text(encoding="utf-8"))
    seconds = {(x["rate"], x["label"]): x["ms"] / 1e3 for x in lab["rows"] if not x["straggles"]}
    size = {"parameters": lab["num_parameters"], "ranks": lab["num_hosts"]}
    for label, rounds in DIGITS.items():
        row = ["Digits, 4 hosts", label]
        for name, rate in (("100mbit", 1e8), ("1gbit", 1e9)):
            step = _step(rounds, **size, bandwidth=rate, step_time=seconds[name, "no exchange"])
            row.append(_cell(step, seconds[name, label]))
        yield row


def _distilgpt2(folder: Path) -> Iterator[list[str]]:
    lab = json.loads((folder / "netlab_text.json").read_text(encoding="utf-8"))
    links = {"100 Mbit/s, 20 ms": (0.02, 1e8), "1 Gbit/s, 1 ms": (0.001, 1e9)}
    size = {"parameters": DISTILGPT2_WEIGHTS, "ranks": 2}
    for label, rounds in DISTILGPT2.items():
        row = ["distilgpt2, 2 hosts", label]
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
