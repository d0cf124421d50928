"""What the gradient norms of a run say about spikes, clipping and divergence.

The suggested clipping value is the 95th percentile of the norms that are no spikes. The first steps often set it,
so it is lowered to the geometric mean of each large spike and the median before it, but not below the median of the
run. A spike is large from twice that median on, and from a twentieth of the largest spike. The message reports the
spikes above 1.5 times the value. It warns if one of them is 16 times the median before it, and 16 times the median of
the run or of its last 64 steps, since norms also jump when a plateau ends. The limit lies above 14, which healthy runs
of twelve architectures reached when it was chosen. Without such a spike, a value that would clip more than 10% of the
steps is replaced by the 95th percentile.

A norm has grown before a divergence if the last finite one was a spike, or 100 times the median.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from statistics import median
from typing import NamedTuple

from lightning.pytorch import Trainer
from torch.optim import SGD, Adam, AdamW

from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._run.finding import Finding, diverged, sentences
from lightning_sgd.callbacks._monitoring.recorders.optimizer_reader import (
    ShortBatch,
    hooks_get_votes,
)
from lightning_sgd.functional.noise.spikes import SEVERE, SPARED, NormHistory

NOTICEABLE = 0.1
"""Fraction of clipped steps from which a threshold slows SGD."""
NEARLY_ALL = 0.8
"""Fraction of clipped steps from which a threshold sets the length of SGD's steps."""


class ClippingSettings(NamedTuple):
    """How a run clips.

    Attributes:
        threshold: On the norm, if the Trainer has one.
        kinds: The classes of the optimizers; empty if the module may apply the threshold in its own way.
    """

    threshold: float | None = None
    kinds: tuple[type, ...] = ()
    is_possible: bool = True
    is_automatic: bool = True

    @classmethod
    def of(cls, trainer: Trainer) -> ClippingSettings:
        """Read the settings of a run."""
        module = trainer.lightning_module
        by_norm = trainer.gradient_clip_algorithm != "value"
        is_own = hooks_get_votes(trainer) or is_overridden("configure_gradient_clipping", module)
        kinds = () if is_own else tuple(map(type, trainer.optimizers))
        threshold = trainer.gradient_clip_val if by_norm else None
        is_possible = not hooks_get_votes(trainer)
        return cls(threshold, kinds, is_possible, module.automatic_optimization)

    def judge(
        self, norms: NormHistory, short_batches: Mapping[int, ShortBatch], index: int, of: str
    ) -> list[Finding]:
        """Return the spikes of short batches, and then that nearly all steps were clipped, or the other spikes.

        ``of`` are the words that name the optimizer, if there are several.
        """
        # A sample weighs as much more in a short batch as the batch is smaller, which bounds what that explains.
        short = {
            step: batch
            for step, batch in short_batches.items()
            if norms.spikes.get(step, math.inf) <= 2 * batch.full_size / batch.size
        }
        found = [self._judge_short_batches(norms, short, of)] if short else []
        if finding := self._judge_others(_without_spikes(norms, short), index, of):
            if short and finding.code == "gradient_spikes":
                finding = replace(finding, summary=f"on other batches, {finding.summary}")
            found.append(finding)
        return [replace(each, values={**each.values, "optimizer": index}) for each in found]

    def precaution(self, norms: NormHistory, of: str) -> str:
        """Return the threshold for an optimizer with heavy tails and no spikes; empty if none can be given."""
        if (value := norms.clip_value) is None or not self.is_possible:
            return ""
        return self._suggest(_sparing(norms, value), of)

    def _judge_short_batches(
        self, norms: NormHistory, short: Mapping[int, ShortBatch], of: str
    ) -> Finding:
        worst = max(short, key=norms.spikes.__getitem__)
        size, full_size = short[worst]
        times = "once" if len(short) == 1 else f"{len(short)} times"
        batch = f"the last batch of an epoch, which has {size} of {full_size} samples"
        own = _without_spikes(norms, norms.spikes.keys() - short.keys())
        is_clipped = self._is_enough(norms.clip_value or 0.0)
        return Finding(
            severity="warning" if _has_severe_spike(own) and not is_clipped else "info",
            code="short_last_batch",
            summary=f"the gradient norm{of} spiked {times} on {batch}.",
            action="Set `drop_last=True` in the training `DataLoader`.",
            details=f"It {describe_spikes(own)}.",
            values={"step": worst, "num_spikes": len(short), "batch_size": size},
        )

    def _judge_others(self, norms: NormHistory, index: int, of: str) -> Finding | None:
        if (value := norms.clip_value) is None:
            return None
        large = norms.with_spikes_above(1.5 * value)
        details = f"The gradient norm{of} {describe_spikes(large)}"
        if num_small := norms.num_spikes - large.num_spikes:
            details += f" (small ones left out: {num_small})"
        if not _has_severe_spike(large):
            value = _sparing(norms, value)
        finding = self._judge_threshold(large, value, index, of)
        finding = finding or self._judge_spikes(large, value, of)
        if finding is None:
            return None
        values = {**finding.values, "gradient_clip_val": value}
        return replace(finding, details=sentences(f"{details}.", finding.details), values=values)

    def _judge_threshold(
        self, norms: NormHistory, value: float, index: int, of: str
    ) -> Finding | None:
        if not self.threshold or index >= len(self.kinds):
            return None
        fraction, factor = norms.clipping(self.threshold)
        if fraction < NEARLY_ALL:
            return None
        clipped = f"{fraction:.0%} of the steps{of} were clipped"
        values = {"clipped_fraction": fraction}
        if self.kinds[index] in (Adam, AdamW):
            summary = f"about {clipped}, which matters little under Adam."
            return Finding(
                severity="info", code="most_steps_clipped", summary=summary, values=values
            )
        if self.kinds[index] is SGD:
            clipped += f", so SGD ran at {min(100 * factor, 99):.2g}% of its learning rate"
            values["lr_factor"] = factor
        return Finding(
            severity="warning",
            code="most_steps_clipped",
            summary=f"the clipping threshold is low: about {clipped}.",
            action=f"Try `gradient_clip_val={value:g}`.",
            values=values,
        )

    def _judge_spikes(self, norms: NormHistory, value: float, of: str) -> Finding | None:
        if not norms.spikes:
            return None
        count = "once," if norms.num_spikes == 1 else f"{norms.num_spikes} times, most"
        worst = max(norms.spikes, key=norms.spikes.__getitem__)
        fraction = norms.clipping(value)[0]
        finding = Finding(
            severity="info",
            code="gradient_spikes",
            summary=f"the gradient norm{of} spiked {count} at step {worst}.",
            values={"step": worst, "num_spikes": norms.num_spikes, "clipped_fraction": fraction},
        )
        if not self.is_possible:
            return finding
        if self._is_enough(value) or not _has_severe_spike(norms):
            return replace(finding, action=self._suggest(value, of))
        cost = f" ({fraction:.0%} of steps exceed it)" if fraction > NOTICEABLE else ""
        return replace(
            finding,
            severity="warning",
            action=f"Set {self._setting(value)}{cost}.",
            details=f"A threshold of {value:g} clips about {fraction:.0%} of the other steps.",
        )

    def _is_enough(self, value: float) -> bool:
        return bool(self.threshold and self.threshold <= value)

    def _suggest(self, value: float, of: str) -> str:
        if self._is_enough(value):
            return f"Keep `gradient_clip_val={self.threshold:g}`."
        return f"If the loss{of} spikes, set {self._setting(value)}."

    def _setting(self, value: float) -> str:
        where = "" if self.is_automatic else " in `self.clip_gradients`"
        return f"`gradient_clip_val={value:g}`{where}"


def describe_spikes(norms: NormHistory) -> str:
    """Return how often the gradient norm spiked, and the steps of the five largest spikes.

    Example:
        >>> describe_spikes(NormHistory(spikes={70: 25.0, 30: 4.0}, num_spikes=2))
        'spiked at steps 30, 70, to up to 25 times its median'
    """
    if not norms.spikes:
        return "had no spike"
    largest = sorted(norms.spikes, key=norms.spikes.__getitem__)[-5:]
    noun = "steps" if len(largest) > 1 else "step"
    steps = f"{noun} {', '.join(map(str, sorted(largest)))}"
    count = f"{norms.num_spikes} times, most " if norms.num_spikes > len(largest) else ""
    return f"spiked {count}at {steps}, to up to {norms.spikes[largest[-1]]:.3g} times its median"


def divergence_finding(norms: NormHistory, num_optimizers: int) -> Finding:
    """Tell a sudden NaN from a norm that grew, unless the time budget has left the steps before it unread."""
    step = norms.failed_at or 0
    said = f"training diverged. The gradient norm has not been finite since step {step}"
    if norms.has_grown:
        summary = f"{said}. It grew to {2 ** norms.recent[-1]:.2g} before."
        return diverged(summary, action="Try a lower learning rate.", step=step, has_grown=True)
    if step - norms.last_step > num_optimizers:
        summary = f"{said} at the latest, and was finite at step {norms.last_step}."
        return diverged(summary, step=step, has_grown=None)
    if len(norms.recent) < 2:
        return diverged(f"{said}.", step=step, has_grown=None)
    advice = "Add `SkipBadSteps` to skip such a step and save its batch; `HardSampleMonitor` names the sample."
    return diverged(f"{said}. It had not grown before.", action=advice, step=step, has_grown=False)


def _has_severe_spike(norms: NormHistory) -> bool:
    """Return whether a spike far exceeds the norms before it and the later ones, which rise as a plateau ends."""
    later = min(norms.quantile(0.5), 2 ** median(norms.recent))
    return any(
        ratio >= SEVERE and norms.peaks.get(step, math.inf) >= SEVERE * later
        for step, ratio in norms.spikes.items()
    )


def _sparing(norms: NormHistory, value: float) -> float:
    """Return the threshold, or the 95th percentile if it would slow training."""
    if norms.clipping(value)[0] <= NOTICEABLE:
        return value
    return float(f"{norms.quantile(SPARED):.2g}")


def _without_spikes(norms: NormHistory, steps: Collection[int]) -> NormHistory:
    spikes = {step: ratio for step, ratio in norms.spikes.items() if step not in steps}
    peaks = {step: peak for step, peak in norms.peaks.items() if step not in steps}
    # Spikes that are no longer kept are too small to tell whose they were.
    num_spikes = len(spikes) if steps else norms.num_spikes
    return replace(norms, spikes=spikes, peaks=peaks, num_spikes=num_spikes)
