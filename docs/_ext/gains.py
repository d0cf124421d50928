"""What each method gained or cost in the studies: the table that opens ``docs/evidence.md``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from statistics import median
from typing import TYPE_CHECKING, Any

from lightning_sgd._claims.record import Query, gain, of_study, speedup, worst_attack

if TYPE_CHECKING:
    from pathlib import Path

HEADER = ("Method", "Control", "MLP", "CNN", "Text", "Otherwise")
WORKLOADS = ("mlp", "cnn", "text")
STRATEGIES = {
    "DiLoCo": "local_sgd",
    "Stochastic-Sign with feedback": "stochastic_sign",
}
TEXT_STRATEGIES = {
    "local_sgd_int2": "[`local_sgd_int2`](methods/local_sgd.md#language-models), untuned",
    "DDP with PowerSGD": "[torch's PowerSGD hook, rank 4](evidence.md#strategies-on-text)",
}


class Results:
    """The result files of the studies in a folder."""

    def __init__(self, folder: Path) -> None:
        self.studies: dict[str, Any] = {
            file.stem.removeprefix("study_"): json.loads(file.read_text(encoding="utf-8"))
            for file in folder.glob("study_*.json")
        }

    def __call__(self, study: str, query: Query) -> float:
        """Compute a number."""
        return query(self.studies[study])

    def points(self, study: str, method: str) -> str:
        """Format a method's difference from its control; a dash if the study lacks the method."""
        runs = self.studies[study]["runs"]
        control = next((run["control"] for run in runs if run["method"] == method), None)
        return "–" if control is None else _signed(self(study, gain(method, control)))

    def on_text(self, method: str) -> tuple[str, str]:
        """Format a strategy's bytes and test loss on the small transformer, relative to DDP."""
        study = "text_strategies"
        fewer = of_study("DDP", "bytes_per_step") / of_study(method, "bytes_per_step")
        excess = self(study, gain(method, "DDP") / of_study("DDP"))
        return f"{self(study, fewer):.0f}× fewer bytes", f"{excess:.1%} higher loss"

    def step_time(self, study: str, method: str, control: str) -> str:
        """Format the time of a step relative to the control."""
        ratio = of_study(method, "seconds", median) / of_study(control, "seconds", median)
        return f"{self(study, ratio):.1f}× the time per step"


def _signed(value: float) -> str:
    return f"{value:+.1f}".replace("-", "−") if round(value, 1) else "0.0"


def _link(title: str, key: str) -> str:
    return f"[{title}](methods/{key}.md)"


def rows(folder: Path) -> Iterator[list[str]]:
    """Yield a row per method that changes training."""
    results = Results(folder)

    def row(method: str, key: str, control: str, remark: str) -> list[str]:
        cells = (results.points(study, method) for study in WORKLOADS)
        return [_link(method, key), control, *cells, remark]

    def at_size(study: str, method: str, size: str) -> str:
        return f"{results.points(study, method)} at batch size {size}"

    last = _signed(results("mlp", gain("Tail averaging", "SGD, constant rate")))
    fewer = results("mlp", of_study("SGD", "steps") / of_study("Batch doubling", "steps"))
    yield row("MaSS", "mass", "SGD", "")
    large = at_size("large_batches", "NovoGrad", "2,048")
    yield row("NovoGrad", "novograd", "AdamW", f"Half the optimizer state; {large}")
    yield row("mL-BFGS", "ml_bfgs", "SGD", f"{results.step_time('mlp', 'mL-BFGS', 'SGD')} (MLP)")
    yield row("TRSGD", "tra", "SGD", at_size("small_batches", "TRSGD", "8"))
    yield row("TRAdam", "tra", "AdamW", at_size("small_batches", "TRAdam", "8"))
    yield row("SignProx", "signprox", "SGD", "Includes an L1 penalty")
    remark = f"Needs no schedule; {last} over the last weights (MLP)"
    yield row("Tail averaging", "tail_averaging", "SGD", remark)
    yield row("Batch doubling", "batch_size_doubling", "SGD", f"{fewer:.1f}× fewer optimizer steps")
    yield row("Weight rescaling", "weight_rescaling", "SGD", "")
    yield _priority(results)
    yield from _strategies(results)
    yield _byzantine(results)


def _priority(results: Results) -> list[str]:
    steps, seconds = (
        results("priority_sampling", speedup("Priority", "Shuffling", unit))
        for unit in ("steps", "seconds")
    )
    return [
        *(_link("Priority sampling", "priority_sampling"), "Shuffling"),
        *("–", results.points("priority_sampling", "Priority"), "–"),
        (
            f"On balanced data, the speedup to a fixed accuracy at the same schedule is {steps:.2f}× in steps and "
            f"{seconds:.2f}× in seconds. See also the results [with rare cases](methods/priority_sampling.md#results)"
        ),
    ]


def _strategies(results: Results) -> Iterator[list[str]]:
    for method, key in STRATEGIES.items():
        fewer = of_study("DDP", "bytes_per_step") / of_study(method, "bytes_per_step")
        skewed = results.points("strategies", f"{method}, skewed")
        yield [
            *(_link(method, key), "DDP", results.points("strategies", method), "–", "–"),
            f"{results('strategies', fewer):.2g}× fewer bytes; {skewed} on skewed data",
        ]
    for method, link in TEXT_STRATEGIES.items():
        points = _signed(results("text_strategies", gain(method, "DDP", "test accuracy")))
        yield [link, "DDP", "–", "–", points, "; ".join(results.on_text(method))]


def _byzantine(results: Results) -> list[str]:
    worst = [_signed(results("byzantine", worst_attack(rule))) for rule in ("Filter", "Mean")]
    return [
        *(_link("Byzantine SGD", "byzantine"), "Mean"),
        *(results.points("byzantine", "Filter"), "–", "–"),
        f"{worst[0]} under the worst attack, against {worst[1]} for the mean",
    ]
