"""What the gradient norms of a run say about spikes, clipping and divergence."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from lightning.pytorch import Trainer
from torch.optim import SGD, Adam, AdamW

from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._run.finding import Finding, diverged, sentences
from lightning_sgd.callbacks._monitoring.recorders.optimizer_reader import gives_votes
from lightning_sgd.functional.noise.spikes import NormHistory

NOTICEABLE, NEARLY_ALL = 0.1, 0.8
"""Fractions of clipped steps: a threshold that slows SGD, and one that sets the length of its steps."""


class Clipping(NamedTuple):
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
    def of(cls, trainer: Trainer) -> Clipping:
        """Read the settings of a run."""
        module, by_norm = trainer.lightning_module, trainer.gradient_clip_algorithm != "value"
        is_own = gives_votes(trainer) or is_overridden("configure_gradient_clipping", module)
        kinds = () if is_own else tuple(map(type, trainer.optimizers))
        threshold = trainer.gradient_clip_val if by_norm else None
        return cls(threshold, kinds, not gives_votes(trainer), module.automatic_optimization)

    def judge(self, norms: NormHistory, index: int, of: str) -> Finding | None:
        """Return that an optimizer's steps were nearly all clipped, or else its spikes, if it had any.

        ``of`` are the words that name the optimizer, if there are several.
        """
        if (value := norms.clip_value) is None:
            return None
        large = _with_large_spikes(norms, value)
        details = f"The gradient norm{of} {describe_spikes(large)}"
        if num_small := norms.num_spikes - large.num_spikes:
            details += f" (small ones left out: {num_small})"
        finding = self._judge_threshold(large, value, index, of)
        finding = finding or self._judge_spikes(large, value, of)
        if finding is None:
            return None
        values = {**finding.values, "optimizer": index, "gradient_clip_val": value}
        return replace(finding, details=sentences(f"{details}.", finding.details), values=values)

    def precaution(self, norms: NormHistory, of: str) -> str:
        """Return the threshold for an optimizer with heavy tails and no spikes; empty if none can be given."""
        if (value := norms.clip_value) is None or not self.is_possible:
            return ""
        if self._is_enough(value):
            return f"Keep `gradient_clip_val={self.threshold:g}`."
        setting = self._setting(_with_large_spikes(norms, value), value)
        return f"If the loss{of} spikes, set {setting}."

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
        if self._is_enough(value):
            return replace(finding, action=f"Keep `gradient_clip_val={self.threshold:g}`.")
        if not self.is_possible:
            return finding
        return replace(
            finding,
            severity="warning",
            action=f"Set {self._setting(norms, value)}.",
            details=f"A threshold of {value:g} clips about {fraction:.0%} of the other steps.",
        )

    def _is_enough(self, value: float) -> bool:
        return bool(self.threshold and self.threshold <= value)

    def _setting(self, norms: NormHistory, value: float) -> str:
        setting = f"`gradient_clip_val={value:g}`"
        if not self.is_automatic:
            setting += " in `self.clip_gradients`"
        if (fraction := norms.clipping(value)[0]) > NOTICEABLE:
            setting += f" ({fraction:.0%} of steps exceed it)"
        return setting


def describe_spikes(norms: NormHistory) -> str:
    """Return how often the gradient norm spiked, and the steps of the five largest spikes.

    Example:
        >>> describe_spikes(NormHistory(spikes={70: 25.0, 30: 4.0}, num_spikes=2))
        'spiked at steps 30, 70, to up to 25 times its median'
    """
    if not norms.spikes:
        return "had no spike"
    largest = sorted(norms.spikes, key=norms.spikes.__getitem__)[-5:]
    steps = f"step{'s' * (len(largest) > 1)} {', '.join(map(str, sorted(largest)))}"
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
    advice = "Check that step's data and loss for NaN; `HardSampleMonitor` names the sample."
    return diverged(f"{said}. It had not grown before.", action=advice, step=step, has_grown=False)


def _with_large_spikes(norms: NormHistory, clip_value: float) -> NormHistory:
    return norms.with_spikes_above(1.5 * clip_value)
