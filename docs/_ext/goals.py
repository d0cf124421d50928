"""One plug-in per goal, with its measured figures: the table of ``how_to_choose.md``, and the README's results."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

import skewed_data
from gains import Results
from strategy_losses import fewer_bytes, loss_extent

from lightning_sgd._claims.record import gain, of_study, worst_attack

if TYPE_CHECKING:
    from pathlib import Path

HEADER = ("Goal", "Add", "Gain", "Cost")


class Goal(NamedTuple):
    """A row of the table, and the sentence with which the README repeats it, if it does."""

    title: str
    plugin: str
    gain: str
    cost: str
    sentence: str = ""


def rows(folder: Path) -> list[tuple[str, ...]]:
    """Return the rows of the table."""
    return [goal[: len(HEADER)] for goal in _goals(folder)]


def headlines(folder: Path) -> str:
    """Return the README's list of results, with links that start from there."""
    lines = (f"- {goal.sentence}\n" for goal in _goals(folder) if goal.sentence)
    return "".join(lines).replace("](", "](docs/")


def column(file: Path, name: str, *first_cells: str) -> list[str]:
    """Read a column of a Markdown table, in the rows whose cells begin with these strings."""
    lines = (line for line in file.read_text(encoding="utf-8").splitlines() if line.startswith("|"))
    header, _, *body = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return [row[header.index(name)] for row in body if all(map(str.startswith, row, first_cells))]


def _goals(folder: Path) -> Iterator[Goal]:
    results = Results(folder)

    def points(study: str, method: str, control: str) -> str:
        return f"{abs(results(study, gain(method, control))):.1f}"

    yield from _network(folder, results)
    yield _faulty_rank(folder)
    rule = -results("byzantine_default", worst_attack("Default"))
    mean = -results("byzantine", worst_attack("Mean"))
    yield Goal(
        "Survive a faulty worker",
        "[`ByzantineStrategy`](methods/byzantine.md)",
        f"Loses {rule:.1f} points under the worst of ten attacks on IID data, where the mean gradient loses {mean:.0f}",
        f"{points('byzantine_default', 'Default', 'Mean')} points without an attack",
    )
    yield _collapse(folder)
    yield _labels(folder)
    yield _rare_cases(folder / "priority_workloads.md")
    yield _backdoors(folder / "trigger_scan_held_out.md")
    over_last = points("mlp", "Tail averaging", "SGD, constant rate")
    yield Goal(
        "Train without a schedule",
        "[`TailAveraging`](methods/tail_averaging.md)",
        f"{over_last} points over the last weights at a constant learning rate",
        f"{points('mlp', 'Tail averaging', 'SGD')} points below a tuned schedule",
    )
    fewer = results("mlp", of_study("SGD", "steps") / of_study("Batch doubling", "steps"))
    yield Goal(
        "Take fewer optimizer steps",
        "[`BatchSizeDoubling`](methods/batch_size_doubling.md)",
        f"{fewer:.1f}× fewer steps, on as many samples",
        f"{points('mlp', 'Batch doubling', 'SGD')} points",
    )


def _percent_range(cells: list[str]) -> str:
    low, *_, high = sorted(float(cell.rstrip("%")) for cell in cells)
    return f"{math.floor(low)} to {math.ceil(high)}%"


def _labels(folder: Path) -> Goal:
    file = folder / "wrong_labels_precision.md"
    ours, peer = map(float, column(file, "average precision", "images, any class"))
    seconds, peer_seconds = map(float, column(file, "total CPU s", "images, any class"))
    overhead = _percent_range(column(folder / "wrong_labels_overhead.md", "with the monitor"))
    cost = f"[{overhead}](evidence.md#capturing-per-sample-losses) more time per step"
    cleanlab = f"cleanlab reaches {peer:.2f} in {peer_seconds / seconds:.1f}× the time"
    return Goal(
        "Find wrong labels",
        "[`HardSampleMonitor`](hard_samples.md)",
        f"Average precision {ours:.2f} with 20% random labels; {cleanlab}",
        cost,
        "**Wrong labels.** With a fifth of Fashion-MNIST's labels replaced at random, `HardSampleMonitor` "
        f"[finds them](evidence.md#wrong-labels) in one training run with an average precision of {ours:.2f} "
        f"({cleanlab}). It costs {cost}.",
    )


def _rare_cases(file: Path) -> Goal:
    def speedup(method: str, unit: str) -> str:
        return f"{float(column(file, unit, 'Rare conditions', method)[0][:-1]):.1f}×"

    ours, seconds = (speedup("PrioritySampling", unit) for unit in ("In steps", "In seconds"))
    biased = speedup("PrioritySampling, β", "In steps")
    return Goal(
        "Learn rare cases that have no label",
        "[`PrioritySampling`](methods/priority_sampling.md)",
        f"{ours} fewer steps on constructed data with rare cases, and {biased} with `beta: 0.5`; balancing clusters of "
        f"the data gives {speedup('Cluster-balanced', 'In steps')}",
        "Slower steps, which can outweigh the gain; `beta: 0.5` inflates the probabilities of rare events",
        "**Rare cases.** On a variant of Fashion-MNIST that we built to have rare, unlabeled cases, `PrioritySampling` "
        f"reaches the accuracy of shuffling [in {ours} fewer steps](methods/priority_sampling.md#results), but its "
        f"steps are slower, so the run has only {seconds} the speed. "
        f"With `beta: 0.5`, which biases the model, it needs {biased} fewer steps.",
    )


def _network(folder: Path, results: Results) -> Iterator[Goal]:
    def seconds(name: str) -> float:
        return float(column(folder / "netlab_text.md", "100 Mbit/s, 20 ms", name)[0].split()[0])

    def gap(setting: str) -> str:
        return f"[{loss_extent(results, setting)}](evidence.md#choosing-a-strategy)"

    name = "local_sgd_int2"
    ours, ddp, peer = map(seconds, (name, "DDP", "DDP with PowerSGD, rank 16"))
    sooner = f"[{ddp / ours:.1f}× sooner](evidence.md#time-to-ddps-loss)"
    method = "measured time per step, multiplied by the steps that two seeds needed"
    pauses = json.loads((folder / "netlab_text.json").read_text(encoding="utf-8"))
    pauses = pauses["100 Mbit/s, 20 ms"]["pauses"]
    added = sum(pauses[name].values()) - sum(pauses["DDP"].values())
    pause = f"A validation with a checkpoint can take {added:.0f} s longer than under DDP"
    yield Goal(
        "Train over a slow network",
        "[`local_sgd_int2`](methods/local_sgd.md#language-models)",
        f"{fewer_bytes(results, name)} fewer bytes. Fine-tuning 21M weights of distilgpt2 on two CPU hosts at "
        f"100 Mbit/s and 20 ms reaches DDP's loss {sooner}, and {peer / ours:.1f}× sooner than PowerSGD at rank 16 "
        f"({method})",
        f"The test loss differs from DDP's by {gap(name)} on five models (equal steps, four ranks, IID data). {pause}",
        "**Slow network.** On two hosts with a link of 100 Mbit/s and 20 ms, the quick start's strategy fine-tunes 21M "
        f"weights of distilgpt2 to DDP's loss in {ours:.0f} s, {sooner} than DDP ({method}). {pause}. At equal steps, "
        f"the test loss differs from DDP's by {gap(name)}, on five small models with four ranks and IID data.",
    )
    mlp, gru = skewed_data.losses(results, name)
    yield Goal(
        "The same, if ranks hold different classes (skewed data)",
        "The same, which [corrects the drift](methods/local_sgd.md#skewed-data) by itself",
        f"{skewed_data.fewer_bytes(results, f'MLP; {name}')} fewer bytes than DDP",
        f"Loss [{mlp}](evidence.md#skewed-data) against DDP's on an MLP, and {gru} on a GRU; "
        "about [three more copies](evidence.md#memory) of the weights in memory",
    )
    yield Goal(
        "The same, uncompressed",
        "[`local_sgd`](methods/local_sgd.md)",
        f"{fewer_bytes(results, 'local_sgd')} fewer bytes than DDP, on four ranks",
        f"Loss {gap('local_sgd')} against DDP's on IID data",
    )


def _faulty_rank(folder: Path) -> Goal:
    runs = json.loads((folder / "faulty_ranks.json").read_text(encoding="utf-8"))
    ddp = {(x["fault"], x["rate"]): x["loss"] or math.inf for x in runs if x["strategy"] == "ddp"}
    harmful = {key for key, loss in ddp.items() if loss > 1.1 * ddp["", 0]}
    found = [x for x in runs if x["strategy"] == "default" and (x["fault"], x["rate"]) in harmful]
    clean = [x for x in runs if x["strategy"] != "ddp" and not x["fault"]]
    named, accused = (
        f"{sum(bool(x['named']) for x in each)} of {len(each)}" for each in (found, clean)
    )
    return Goal(
        "Find a faulty rank",
        "[`ByzantineStrategy`](methods/byzantine.md) with its monitor",
        f"Names the faulty rank for {named} simulated faults that raise DDP's loss over 10%",
        f"Slower steps; {accused} clean runs accuse a rank (one model, which also set the thresholds)",
        "**Faulty rank.** With one faulty rank of four, `ByzantineStrategy` and its monitor "
        f"[name that rank](experiments/byzantine.md#planted-faults) for {named} simulated faults that raise DDP's "
        f"loss by over 10%, and raise a false alarm in {accused} clean runs (one small model, on which the "
        "thresholds were also chosen). On fast links, its steps are slower than DDP's.",
    )


def _collapse(folder: Path) -> Goal:
    file = folder / "features_small.md"

    def warnings(truth: str, validation: str = "With validation") -> str:
        findings = column(file, validation, "", truth)
        return f"{sum(each.startswith('**') for each in findings)} of {len(findings)}"

    return Goal(
        "Notice a collapse of features",
        "[`RankMonitor`](methods/rank_collapse.md#collapsed-features-and-dead-units)",
        f"Warns in {warnings('collapsed')} small runs that collapsed totally, and {warnings('healthy')} healthy ones",
        f"A low rank gets no warning; without validation, it warns in {warnings('collapsed', 'Without')}",
        "**Rank collapse.** In short runs with a validation loop, `RankMonitor` "
        f"[warns](experiments/rank_collapse.md#features) for {warnings('collapsed')} models whose output became the "
        f"same for every input, and for {warnings('healthy')} healthy ones. A low rank gets no warning. The monitor "
        f"takes {_percent_range(column(file, 'Overhead'))} of these runs' time.",
    )


def _backdoors(file: Path) -> Goal:
    def flagged(kind: str) -> str:
        return " of ".join(str(sum(map(int, column(file, x, kind)))) for x in ("flagged", "models"))

    return Goal(
        "Screen a classifier for backdoors",
        "[`lightning-sgd scan`](methods/noise_titration.md#trigger-search)",
        f"Flags {flagged('patch')} patch and {flagged('blended')} blended backdoors",
        f"Flags {flagged('clean')} clean models; misses source-specific and warping backdoors",
    )
