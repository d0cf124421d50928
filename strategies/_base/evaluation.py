"""Show the common model to validation and checkpoints."""

from typing import Any

from torch.nn import Module

from lightning_sgd.strategies._base.checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._base.method import Method
from lightning_sgd.strategies._base.replica_layout import ReplicaLayout


class Evaluation:
    """Swaps the common model of a method in and out."""

    def __init__(self, method: Method, layout: ReplicaLayout) -> None:
        self.method, self.layout = method, layout

    def swap(self, module: Module, *, to_common: bool) -> None:
        """Put the common model in place, or this rank's own."""
        self.layout.reshard(module)
        if (common := self.method.common_model) is not None:
            common.swap_in() if to_common else common.swap_out()

    def common_state(self, module: Module, *, has_failed: bool) -> dict[str, Any]:
        """Return the state dictionary of the common model; after a failure, that of this rank."""
        self.layout.reshard(module)
        if (common := self.method.common_model) is None or has_failed:
            return module.state_dict()
        with common.swapped_in():
            return common.snapshot(module.state_dict())

    def own_state(
        self, module: Module, checkpoint: dict[str, Any], written: SavedWeights
    ) -> dict[str, Any]:
        """Return a checkpoint with this rank's own weights in place of the ``written`` common ones."""
        common, own = self.method.common_model, {}
        assert common is not None
        if common.is_diverged:
            with common.own():
                own = common.snapshot(module.state_dict())
        return written.for_rank(checkpoint, own, common.identical)
