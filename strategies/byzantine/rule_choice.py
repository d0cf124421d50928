"""The rule, and the number of faults that it tolerates, for a number of workers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

from lightning_sgd.aggregation import Aggregator, Mean, get_aggregator
from lightning_sgd.strategies._checkpoints.contents import KEY

RECORD = "record"
"""The default rule: the mean of the workers whose record is ordinary."""

EARLIER_DEFAULTS = {"aggregator": "filter", "num_byzantine": None}
"""Those of the releases whose checkpoints store no choices."""


def tolerated_faults(num_workers: int) -> int:
    """Return the largest number below a quarter of the workers, but at least one from three workers on.

    Example:
        >>> [tolerated_faults(n) for n in (2, 3, 8, 9, 64)]
        [0, 1, 1, 2, 15]
    """
    if num_workers < 3:
        return 0
    return max(1, (num_workers - 1) // 4)


@dataclass(frozen=True)
class RuleChoice:
    """The arguments of the strategy that select the rule.

    Attributes:
        aggregator: After :meth:`continued`, it is ``auto`` only for a checkpoint of 0.8.0, where that meant clipping.
        max_faults: Limit of a ``num_byzantine`` that is ``auto``, if the exchange has one.
    """

    aggregator: str | Aggregator
    num_byzantine: int | Literal["auto"] | None
    max_faults: int | None = None

    @property
    def follows_workers(self) -> bool:
        """Whether the number of faults depends on the number of workers. An object has a number of its own."""
        return self.num_byzantine == "auto" and not isinstance(self.aggregator, Aggregator)

    def make_rule(self, num_workers: int) -> Aggregator:
        """Build the rule for so many gradients."""
        if self.num_byzantine is not None and self.num_byzantine != "auto":
            return self._tolerating(self.num_byzantine)
        if isinstance(self.aggregator, Aggregator):
            return self.aggregator
        plain = self._tolerating(0)
        if self.num_byzantine is None or (isinstance(plain, Mean) and self.aggregator != RECORD):
            return plain
        most = tolerated_faults(num_workers)
        if self.max_faults is not None:
            most = min(most, self.max_faults)
        for num_faults in range(most, 0, -1):
            with suppress(ValueError):  # rules such as Krum need more workers for each fault
                rule = self._tolerating(num_faults)
                rule.check(num_workers)
                return rule
        return plain

    def _tolerating(self, num_faults: int) -> Aggregator:
        if self.aggregator == RECORD:
            return Mean(num_faults)
        if self.aggregator == "auto":
            return get_aggregator("cclip(start='medoid')" if num_faults else "filter", num_faults)
        return get_aggregator(self.aggregator, num_faults)

    def state_dict(self) -> dict[str, Any]:
        """Return what :meth:`continued` reads. An object is not stored, so a resumed run has to pass it again."""
        if isinstance(self.aggregator, Aggregator):
            return {"aggregator": RECORD, "num_byzantine": self.aggregator.num_byzantine}
        return {"aggregator": self.aggregator, "num_byzantine": self.num_byzantine}

    def continued(self, checkpoint: Mapping[str, Any]) -> RuleChoice:
        """Replace ``auto`` by the arguments of the run that wrote a checkpoint of this strategy, or by the default."""
        if isinstance(self.aggregator, Aggregator):
            return self
        shared = checkpoint.get(KEY, {}).get("shared", {})
        saved: Mapping[str, Any] = {"aggregator": RECORD}
        if "rules" in shared:
            saved = shared.get("rule_choice", EARLIER_DEFAULTS)
        return replace(self, **{k: x for k, x in saved.items() if getattr(self, k) == "auto"})
