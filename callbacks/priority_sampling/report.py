"""Spread of the probabilities over time, its figure, and the hardest samples and classes."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._capture.batch_rows import UNKNOWN
from lightning_sgd._run.finding import Finding, with_details
from lightning_sgd.callbacks._monitoring.origins import Samples

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LEVELS = (0.01, 0.05, 0.25, 0.5, 0.75, 0.95, 0.99)
MAX_SORTED = 100_000
"""Of larger data sets this many evenly spaced samples are sorted."""
STEM = "priority_sampling"


class PriorityHistory:
    """Quantiles of the probabilities by epoch, in units of the uniform probability."""

    def __init__(self) -> None:
        self.steps: list[int] = []
        self.quantiles: list[list[float]] = []

    def append(self, step: int, probabilities: Tensor) -> None:
        """Append the quantiles after ``step`` optimizer steps."""
        relative = _evenly_spaced(probabilities) * len(probabilities)
        levels = torch.tensor(LEVELS, dtype=relative.dtype)
        self.steps.append(step)
        self.quantiles.append(relative.quantile(levels).tolist())

    def state_dict(self) -> dict[str, Any]:
        """Return lists of numbers."""
        return {"steps": list(self.steps), "quantiles": [list(row) for row in self.quantiles]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the history."""
        self.steps = list(state["steps"])
        self.quantiles = [list(row) for row in state["quantiles"]]


def draw_priorities(history: PriorityHistory, probabilities: Tensor) -> Figure:
    """Draw the quantiles over time, and the fraction of draws that the likeliest samples get at the end."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    steps = history.steps
    bands = list(zip(*history.quantiles, strict=True))
    for low, high, alpha in ((0, 6, 0.15), (1, 5, 0.25), (2, 4, 0.4)):
        label = f"{LEVELS[low]:.0%} to {LEVELS[high]:.0%}"
        left.fill_between(steps, bands[low], bands[high], color="#0072B2", alpha=alpha, label=label)
    left.plot(steps, bands[3], "o-", color="#0072B2", markersize=3, label="median")
    left.axhline(1.0, color="#999999", linewidth=0.8)
    left.set(xlabel="optimizer step", ylabel="probability / uniform", yscale="log")
    left.legend(fontsize="small", loc="lower left")
    shares = torch.cat([torch.zeros(1, dtype=torch.float64), _descending(probabilities).cumsum(0)])
    right.plot(torch.linspace(0, 1, len(shares)), shares / shares[-1], color="#0072B2")
    right.plot([0, 1], [0, 1], color="#999999", linewidth=0.8)
    right.set(xlabel="fraction of samples, likeliest first", ylabel="fraction of draws at the end")
    return figure


def with_hardest(
    finding: Finding, trainer: Trainer, scores: Tensor, classes: Tensor, by_token: bool
) -> Finding:
    """Add the three classes and ten samples with the largest scores, and the advice to check them."""
    if by_token:
        title = "Hardest samples by loss per token"
        digits = 3
    else:
        title = "Hardest samples"
        digits = 2
        finding = _with_hardest_classes(finding, scores, classes)
    rows = hardest_samples(scores, 10)
    if not rows:
        return finding
    samples = Samples.locate(trainer, [index for index, _ in rows])
    named = samples.describe(len(rows), [f" ({score:.{digits}g})" for _, score in rows])
    finding = with_details(finding, f"{title}: {named}.", samples.describe_in_subset(len(rows)))
    advice = f"Check the hardest samples for wrong labels, first at indices {samples.describe(3)}."
    return replace(
        finding, action=finding.action or advice, values={**finding.values, **samples.values}
    )


def _with_hardest_classes(finding: Finding, scores: Tensor, classes: Tensor) -> Finding:
    rows = hardest_classes(scores, classes, 3)
    if not rows:
        return finding
    named = ", ".join(f"{number} ({score:.2g})" for number, score in rows)
    return with_details(finding, f"Hardest classes: {named}.")


def hardest_samples(scores: Tensor, num: int) -> list[tuple[int, float]]:
    """Return indices and scores of the samples with the largest scores, among those that were measured."""
    top = scores.topk(min(num, len(scores)))
    rows = zip(top.indices.tolist(), top.values.tolist(), strict=True)
    return [row for row in rows if row[1] > UNKNOWN]


def hardest_classes(scores: Tensor, classes: Tensor, num: int) -> list[tuple[int, float]]:
    """Return the classes with the largest mean scores, and these; classes of samples are negative where unknown."""
    known = (classes >= 0) & (scores > UNKNOWN)
    if not bool(known.any()):
        return []
    labels = classes[known].long()
    found = scores[known].double()
    counts = torch.bincount(labels)
    means = torch.bincount(labels, found) / counts.clamp(min=1)
    is_present = counts > 0
    num_present = int(is_present.sum())
    top = means.where(is_present, -1.0).topk(min(num, num_present))
    return list(zip(top.indices.tolist(), top.values.tolist(), strict=True))


def _descending(probabilities: Tensor) -> Tensor:
    return _evenly_spaced(probabilities).sort(descending=True).values


def _evenly_spaced(probabilities: Tensor) -> Tensor:
    stride = math.ceil(len(probabilities) / MAX_SORTED)
    return probabilities[::stride]
