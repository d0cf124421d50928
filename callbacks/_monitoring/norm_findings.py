"""What the gradient norms of a run say about spikes, clipping and divergence."""

from __future__ import annotations

from typing import NamedTuple

from lightning.pytorch import Trainer
from torch.optim import SGD, Adam, AdamW

from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._run._message import action, detail
from lightning_sgd.callbacks._monitoring.recorders.gradient_window import gives_votes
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

    def describe(self, norms: NormHistory, index: int, of: str, is_heavy: bool) -> str:
        """Return the spikes of an optimizer, what the threshold did, and a better one."""
        if (value := norms.clip_value) is None:
            return ""
        num_all, norms = norms.num_spikes, norms.with_spikes_above(1.5 * value)
        small = f" (small ones left out: {num_all - norms.num_spikes})" * (
            num_all > norms.num_spikes
        )
        spikes = f" The gradient norm{of} {describe_spikes(norms)}{small}."
        fraction, factor = norms.clipping(self.threshold) if self.threshold else (0.0, 1.0)
        if fraction >= NEARLY_ALL and index < len(self.kinds):
            said = detail(spikes) + f" About {fraction:.0%} of the steps{of} were clipped"
            if self.kinds[index] in (Adam, AdamW):
                return said + action(", which matters little under Adam") + "."
            if self.kinds[index] is SGD:
                said += f", so SGD ran at {min(100 * factor, 99):.2g}% of its learning rate"
            return said + "." + action(f" Try `gradient_clip_val={value:g}`.")
        if not (norms.spikes or is_heavy):
            return ""
        count = "once," if norms.num_spikes == 1 else f"{norms.num_spikes} times, most"
        worst = max(norms.spikes, key=norms.spikes.__getitem__, default=None)
        printed = f" The gradient norm{of} spiked {count} at step {worst}." if norms.spikes else ""
        said = detail(spikes, printed)
        if self.threshold and self.threshold <= value:
            return said + action(f" Keep `gradient_clip_val={self.threshold:g}`.")
        verb = "Set" if norms.spikes else "If the loss spikes, set"
        clip = f" {verb} `gradient_clip_val={value:g}`"
        clip += "" if self.is_automatic else " in `self.clip_gradients`"
        fraction = norms.clipping(value)[0]
        cost = f", which clips about {fraction:.0%} of the {'other ' * bool(norms.spikes)}steps."
        advice = action(
            clip + cost,
            clip + f" ({fraction:.0%} of steps exceed it)" * (fraction > NOTICEABLE) + ".",
        )
        return said + (advice if self.is_possible else "")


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


def describe_divergence(norms: NormHistory, num_optimizers: int) -> str:
    """Tell a sudden NaN from a norm that grew, unless the time budget has left the steps before it unread."""
    is_complete = (norms.failed_at or 0) - norms.last_step <= num_optimizers
    said = f"training diverged. The gradient norm has not been finite since step {norms.failed_at}"
    if norms.has_grown:
        return f"{said}. It grew to {2 ** norms.recent[-1]:.2g} before; try a lower learning rate."
    if not is_complete or len(norms.recent) < 2:
        when = "" if is_complete else f" at the latest, and was finite at step {norms.last_step}"
        return f"{said}{when}. Check the data for NaN, or try a lower learning rate."
    advice = "Check that step's data and loss for NaN; `HardSampleMonitor` names the sample."
    return f"{said}. It had not grown before. {advice}"
