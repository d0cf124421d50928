"""Where a model ends. Validation has no autograd graph, so it relies on what the training steps have shown."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from lightning_sgd.callbacks.rank_monitor.verdict import Use


@dataclass(slots=True)
class Head:
    """A last layer, or the final one of a network whose output the step passes to another, as an actor's to a critic.

    Attributes:
        outputs: The names of its outputs and of those that modules make of them, in the order of the forward pass.
        entries: The first layers on the paths that lead to it.
        siblings: The last layers that share an earlier layer with it, and do not depend on it.
        use: The value of a :class:`Use`.
    """

    outputs: list[str] = field(default_factory=list)
    entries: list[str] = field(default_factory=list)
    siblings: list[str] = field(default_factory=list)
    use: str = Use.OTHER.value


@dataclass(slots=True)
class Structure:
    """The ends of the model in one training step.

    Attributes:
        last_layers: The layers that feed no other one.
        unseen_last_layer: A last layer that showed no input, as a compiled one does.
        data_layers: The layers whose input depends on no trainable weight.
        heads: By layer.
    """

    last_layers: list[str] = field(default_factory=list)
    unseen_last_layer: str | None = None
    data_layers: list[str] = field(default_factory=list)
    heads: dict[str, Head] = field(default_factory=dict)

    def state_dict(self) -> dict[str, Any]:
        """Return the structure as lists and strings."""
        return asdict(self)

    @classmethod
    def from_state_dict(cls, state_dict: dict[str, Any]) -> Structure:
        """Restore :meth:`state_dict`; 0.7.0 knew no outputs."""
        last_layers = list(state_dict["last_layers"])
        heads = {name: Head() for name in last_layers}
        heads |= {name: Head(**head) for name, head in state_dict.get("heads", {}).items()}
        data_layers = list(state_dict["data_layers"])
        return cls(last_layers, state_dict["unseen_last_layer"], data_layers, heads)
