"""What the arguments that are ``auto`` were in the run that wrote a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeAlias

from lightning_sgd.strategies._checkpoints.contents import KEY, layout_of

Auto: TypeAlias = Literal["auto"]


class SavedRun(NamedTuple):
    """The state of the strategy in a checkpoint: that of all ranks, and that of the first."""

    num_replicas: int
    shared: Mapping[str, Any]
    own: Mapping[str, Any]

    @property
    def has_choices(self) -> bool:
        """Whether they were stored, as they are since 0.8.0."""
        return "choices" in self.shared

    @property
    def choices(self) -> Mapping[str, Any]:
        """The stored choices, or the defaults of the releases that stored none."""
        earlier = {
            "lr_compensation": "lr_factors" in self.shared,
            "optimizer_state": "keep",
            "period": 8,
            "drift_correction": "drift_correction" in self.own,
            "measures_anchor": False,
        }
        choices: Mapping[str, Any] = self.shared.get("choices", earlier)
        return choices


def saved_run(checkpoint: Mapping[str, Any]) -> SavedRun | None:
    """Read a well-formed checkpoint; ``None`` if none of our strategies has written it."""
    if (content := checkpoint.get(KEY)) is None:
        return None
    return SavedRun(
        num_replicas=content["num_ranks"] // layout_of(checkpoint).ranks_per_replica,
        shared=content.get("shared", {}),
        own=content["ranks"][0][KEY].get("own", {}),
    )
