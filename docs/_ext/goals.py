"""One plug-in per goal, with figures from the result files: the first table of ``docs/how_to_choose.md``."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

import skewed_data
from few_bits import percent, ratios
from gains import Results

from lightning_sgd._claims.record import gain, of_study, worst_attack

if TYPE_CHECKING:
    from pathlib import Path

HEADER = ("Goal", "Add", "Gain", "Cost")
LABELS, NETWORK, FAULTY_RANK, COLLAPSE, BACKDOORS = HEADLINES = (
    "Find wrong labels",
    "Train over a slow network",
    "Find a faulty rank",
    "Notice a collapse of features",
    "Screen a classifier for backdoors",
)
"""The goals that the README repeats."""


def column(file: Path, name: str, *first_cells: str) -> list[str]:
    """Read a column of a Markdown table, in the rows whose cells begin with these strings."""
    lines = (line for line in file.read_text(encoding="utf-8").splitlines() if line.startswith("|"))
    header, _, *body = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return [row[header.index(name)] for row in body if all(map(str.startswith, row, first_cells))]


def rows(folder: Path) -> Iterator[list[str]]:
    """Yield a row per goal."""
    results = Results(folder)

    def points(study: str, method: str, control: str) -> str:
        return f"{abs(results(study, gain(method, control))):.1f}"

    yield _labels(folder)
    yield from _network(folder, results)
    yield _faulty_rank(folder)
    rule, mean = (-results("byzantine", worst_attack(name)) for name in ("Filter", "Mean"))
    yield [
        "Survive a faulty worker",
        "[`ByzantineStrategy`](methods/byzantine.md)",
        f"Loses {rule:.1f} points under the worst of ten attacks on IID data, where the mean loses {mean:.0f}",
        f"{points('byzantine', 'Filter', 'Mean')} points without an attack",
    ]
    yield _collapse(folder)
    yield _backdoors(folder / "trigger_scan_held_out.md")
    ours, peer = (
        float(column(folder / "priority_workloads.md", "In steps", "Rare conditions", name)[0][:-1])
        for name in ("PrioritySampling", "Cluster-balanced")
    )
    yield [
        "Learn rare cases that have no label",
        "[`PrioritySampling`](methods/priority_sampling.md)",
        f"{ours:.1f}× fewer steps on constructed data with rare cases; cluster balancing gives {peer:.1f}×",
        "Slower steps; little gain on balanced data, none when fine-tuning a last block",
    ]
    over_last = points("mlp", "Tail averaging", "SGD, constant rate")
    yield [
        "Train without a schedule",
        "[`TailAveraging`](methods/tail_averaging.md)",
        f"{over_last} points over the last weights at a constant learning rate",
        f"{points('mlp', 'Tail averaging', 'SGD')} points below a tuned schedule",
    ]
    fewer = results("mlp", of_study("SGD", "steps") / of_study("Batch doubling", "steps"))
    yield [
        "Take fewer optimizer steps",
        "[`BatchSizeDoubling`](methods/batch_size_doubling.md)",
        f"{fewer:.1f}× fewer steps, on as many samples",
        f"{points('mlp', 'Batch doubling', 'SGD')} points",
    ]


def _labels(folder: Path) -> list[str]:
    file = folder / "wrong_labels_precision.md"
    ours, peer = map(float, column(file, "average precision", "images, any class"))
    seconds, peer_seconds = map(float, column(file, "total CPU s", "images, any class"))
    overheads = column(folder / "wrong_labels_overhead.md", "with the monitor")
    low, *_, high = sorted(float(cell.rstrip("%")) for cell in overheads)
    cleanlab = f"cleanlab reaches {peer:.2f} in {peer_seconds / seconds:.1f}× the time"
    return [
        LABELS,
        "[`HardSampleMonitor`](hard_samples.md)",
        f"Average precision {ours:.2f} with 20% random labels; {cleanlab}",
        f"[{math.floor(low)} to {math.ceil(high)}%](evidence.md#capturing-per-sample-losses) more time per step",
    ]


def _network(folder: Path, results: Results) -> Iterator[list[str]]:
    def fewer(method: str) -> str:
        ratio = of_study("DDP", "bytes_per_step") / of_study(method, "bytes_per_step")
        return f"{results('strategies', ratio):.0f}× fewer bytes than DDP"

    def loses(method: str) -> str:
        return results.points("strategies", method).removeprefix("−")

    def seconds(name: str) -> float:
        return float(column(folder / "netlab_text.md", "100 Mbit/s, 20 ms", name)[0].split()[0])

    ours, ddp, peer = map(seconds, ("Local SGD, int2", "DDP", "DDP with PowerSGD, rank 16"))
    losses, sent = ratios(results, "int2"), ratios(results, "int2", "bytes_per_step").values()
    worst = max(losses, key=losses.__getitem__)
    yield [
        NETWORK,
        "[`local_sgd_int2`](methods/local_sgd.md#language-models)",
        (
            f"{1 / max(sent):.0f} to {1 / min(sent):.0f}× fewer bytes. Fine-tuning 21M weights of distilgpt2 on two "
            f"CPU hosts at 100 Mbit/s and 20 ms reaches DDP's loss [{ddp / ours:.1f}× sooner]"
            f"(evidence.md#time-to-ddps-loss), and {peer / ours:.1f}× sooner than PowerSGD at rank 16 "
            "(measured time per step, multiplied by the steps that two seeds needed)"
        ),
        (
            f"Loss [{percent(min(losses.values()))} to {percent(losses[worst])}](evidence.md#few-bits-on-seven-models) "
            f"against DDP's on {len(losses)} models, highest for the {worst.lower()} "
            "(equal steps, four ranks, IID data)"
        ),
    ]
    plain, corrected = "MLP; int2, compensated", "MLP; int2, compensated, drift correction"
    yield [
        "The same, on skewed data",
        "[`drift_correction=True`](methods/local_sgd.md#skewed-data) as well",
        f"{1 / skewed_data.ratio(results, corrected, 'bytes_per_step'):.0f}× fewer bytes than DDP",
        (
            f"Loss [{percent(skewed_data.ratio(results, corrected))}](evidence.md#skewed-data) against DDP's on an "
            f"MLP, and {percent(skewed_data.ratio(results, plain))} without the correction, but far more on "
            "a GRU; 8 bytes of memory per parameter"
        ),
    ]
    yield [
        "The same, uncompressed, for an MLP",
        "[`LocalSGDStrategy`](methods/local_sgd.md), at its defaults",
        f"{fewer('Local SGD')}, on four ranks",
        f"{loses('Local SGD')} points of accuracy; {loses('Local SGD, skewed')} on skewed data",
    ]


def _faulty_rank(folder: Path) -> list[str]:
    runs = json.loads((folder / "faulty_ranks.json").read_text(encoding="utf-8"))
    ddp = {
        (x["fault"], x["rate"]): x["loss"] or math.inf for x in runs if x["num_byzantine"] is None
    }
    harmful = {key for key, loss in ddp.items() if loss > 1.1 * ddp["", 0]}
    found = [x for x in runs if x["num_byzantine"] == 0 and (x["fault"], x["rate"]) in harmful]
    clean = [x for x in runs if x["num_byzantine"] is not None and not x["fault"]]
    named, accused = (
        f"{sum(bool(x['named']) for x in each)} of {len(each)}" for each in (found, clean)
    )
    return [
        FAULTY_RANK,
        "[`ByzantineStrategy`](methods/byzantine.md) with its monitor",
        f"Names the faulty rank for {named} simulated faults that raise DDP's loss over 10%",
        f"Slower steps; {accused} clean runs accuse a rank (one model, which also set the thresholds)",
    ]


def _collapse(folder: Path) -> list[str]:
    def warnings(truth: str, validation: str = "With validation") -> str:
        findings = column(folder / "features_small.md", validation, "", truth)
        return f"{sum(each.startswith('**') for each in findings)} of {len(findings)}"

    return [
        COLLAPSE,
        "[`RankMonitor`](methods/rank_collapse.md#collapsed-features-and-dead-units)",
        f"Warns in {warnings('collapsed')} small runs that collapsed totally, and {warnings('healthy')} healthy ones",
        f"Misses a partial collapse; without validation, it warns in {warnings('collapsed', 'Without')}",
    ]


def _backdoors(file: Path) -> list[str]:
    def flagged(kind: str) -> str:
        return " of ".join(str(sum(map(int, column(file, x, kind)))) for x in ("flagged", "models"))

    return [
        BACKDOORS,
        "[`lightning-sgd scan`](methods/noise_titration.md#trigger-search)",
        f"Flags {flagged('patch')} patch and {flagged('blended')} blended backdoors",
        f"Flags {flagged('clean')} clean models; misses source-specific and warping backdoors",
    ]
