"""The measured results that the README repeats, from the result files."""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING

from strategy_losses import Results, loss_extent
from versions import stamped

if TYPE_CHECKING:
    from pathlib import Path

SOURCES = (
    "netlab_text",
    "study_other_models",
    "faulty_ranks",
    "features_small",
    "wrong_labels_precision",
    "wrong_labels_overhead",
    "priority_workloads",
)


def headlines(folder: Path) -> str:
    """Return the README's list of results."""
    parts = _network, _faulty_rank, _collapse, _labels, _rare_cases
    return stamped("".join(f"- {part(folder)}\n" for part in parts), *SOURCES)


def column(file: Path, name: str, *first_cells: str) -> list[str]:
    """Read a column of a Markdown table, in the rows whose cells begin with these strings."""
    lines = (line for line in file.read_text(encoding="utf-8").splitlines() if line.startswith("|"))
    header, _, *body = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return [row[header.index(name)] for row in body if all(map(str.startswith, row, first_cells))]


def _percent_range(cells: list[str]) -> str:
    low, *_, high = sorted(float(cell.rstrip("%")) for cell in cells)
    return f"{math.floor(low)} to {math.ceil(high)}%"


def _network(folder: Path) -> str:
    name = "local_sgd_int2"
    link = "100 Mbit/s, 20 ms"

    def seconds(strategy: str) -> float:
        return float(column(folder / "netlab_text.md", link, strategy)[0].split()[0])

    ours = seconds(name)
    pauses = json.loads((folder / "netlab_text.json").read_text(encoding="utf-8"))[link]["pauses"]
    added = sum(pauses[name].values()) - sum(pauses["DDP"].values())
    return (
        "**Slow network.** On two hosts with a link of 100 Mbit/s and 20 ms, the quick start's strategy fine-tunes 21M "
        f"weights of distilgpt2 to DDP's loss in {ours:.0f} s, "
        f"[{seconds('DDP') / ours:.1f}× sooner](docs/evidence.md#time-to-ddps-loss) than DDP (measured time per step, "
        "multiplied by the steps that two seeds needed). "
        f"A validation with a checkpoint can take {added:.0f} s longer than under DDP. At equal steps, the test loss "
        f"differs from DDP's by [{loss_extent(Results(folder), name)}](docs/evidence.md#choosing-a-strategy), "
        "on five small models with four ranks and IID data."
    )


def _faulty_rank(folder: Path) -> str:
    runs = json.loads((folder / "faulty_ranks.json").read_text(encoding="utf-8"))
    ddp = {(x["fault"], x["rate"]): x["loss"] or math.inf for x in runs if x["strategy"] == "ddp"}
    harmful = {key for key, loss in ddp.items() if loss > 1.1 * ddp["", 0]}
    found = [x for x in runs if x["strategy"] == "default" and (x["fault"], x["rate"]) in harmful]
    clean = [x for x in runs if x["strategy"] != "ddp" and not x["fault"]]
    named, accused = (
        f"{sum(bool(x['named']) for x in each)} of {len(each)}" for each in (found, clean)
    )
    return (
        "**Faulty rank.** With one faulty rank of four, `ByzantineStrategy` and its monitor "
        f"[name that rank](docs/experiments/byzantine.md#planted-faults) for {named} simulated faults that raise "
        f"DDP's loss by over 10%, and raise a false alarm in {accused} clean runs (one small model, on which the "
        "thresholds were also chosen). On fast links, its steps are slower than DDP's."
    )


def _collapse(folder: Path) -> str:
    file = folder / "features_small.md"

    def warnings(truth: str) -> str:
        findings = column(file, "With validation", "", truth)
        return f"{sum(each.startswith('**') for each in findings)} of {len(findings)}"

    return (
        "**Rank collapse.** In short runs with a validation loop, `RankMonitor` "
        f"[warns](docs/experiments/rank_collapse.md#features) for {warnings('collapsed')} models whose output became "
        f"the same for every input, and for {warnings('healthy')} healthy ones. A low rank gets no warning. The "
        f"monitor takes {_percent_range(column(file, 'Overhead'))} of these runs' time."
    )


def _labels(folder: Path) -> str:
    file = folder / "wrong_labels_precision.md"
    ours, peer = map(float, column(file, "average precision", "images, any class"))
    seconds, peer_seconds = map(float, column(file, "total CPU s", "images, any class"))
    overhead = _percent_range(column(folder / "wrong_labels_overhead.md", "with the monitor"))
    return (
        "**Wrong labels.** With a fifth of Fashion-MNIST's labels replaced at random, `HardSampleMonitor` "
        "[finds them](docs/experiments/hard_samples.md#comparison-with-cleanlab) in one training run with an average "
        f"precision of {ours:.2f} (cleanlab reaches {peer:.2f} in {peer_seconds / seconds:.1f}× the time). "
        f"It costs [{overhead}](docs/experiments/hard_samples.md#time-per-step) more time per step."
    )


def _rare_cases(folder: Path) -> str:
    def speedup(method: str, unit: str) -> str:
        cell = column(folder / "priority_workloads.md", unit, "Rare conditions", method)[0]
        return f"{float(cell.rstrip('×')):.1f}×"

    steps = speedup("PrioritySampling", "In steps")
    seconds = speedup("PrioritySampling", "In seconds")
    biased = speedup("PrioritySampling, β", "In steps")
    return (
        "**Rare cases.** On a variant of Fashion-MNIST that we built to have rare, unlabeled cases, `PrioritySampling` "
        f"reaches the accuracy of shuffling [in {steps} fewer steps](docs/experiments/priority_sampling.md#speedups), "
        f"but its steps are slower, so the run has only {seconds} the speed. "
        f"With `beta: 0.5`, which biases the model, it needs {biased} fewer steps."
    )
