"""Estimate the statistics of batch normalisation anew, for weights that no batch has seen in training."""

from __future__ import annotations

from typing import Any, Literal, TypeAlias

from lightning.pytorch import Trainer
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.observer import observe
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.callbacks._monitoring.batch_norms import (
    batch_norms,
    estimate_statistics,
    is_frozen,
    statistics_of,
)
from lightning_sgd.callbacks._monitoring.extra_batches import (
    NeedsLossFunction,
    obstacle_to_extra_batches,
    spread_batches,
)
from lightning_sgd.callbacks.tail_averaging.averaged_weights import (
    average_over_ranks,
    named_tensors,
)

BatchNormPolicy: TypeAlias = Literal["recalibrate", "average", "keep"]


class AverageStatistics:
    """The batch norm statistics that belong to averaged weights.

    Attributes:
        values: Recalibrated means and variances by name.
        num_updates: Number of models in the average for which they were estimated.
    """

    def __init__(self) -> None:
        self._policy: BatchNormPolicy = "keep"
        self._num_batches = 0
        self._norms: list[str] = []
        self._obstacle: str | None = None
        self._preprocessing: set[str] = set()  # shared with the observer
        self.reset()

    def reset(self) -> None:
        """Discard the estimates."""
        self.values: dict[str, Tensor] = {}
        self.num_updates = 0
        self._frozen: list[str] = []  # as of the last batch

    def attach(self, trainer: Trainer, policy: BatchNormPolicy, num_batches: int) -> None:
        """Begin a run; statistics are averaged instead of recalibrated if it cannot provide extra batches."""
        module = trainer.lightning_module
        self._norms = list(batch_norms(module))
        self._num_batches = num_batches
        self._obstacle = None
        if policy == "recalibrate" and self._norms:
            # Each forward pass would be a collective.
            has_shards = any(map(is_sharded, named_tensors(module).values()))
            self._obstacle = (
                "the parameters are sharded"
                if has_shards
                else obstacle_to_extra_batches(trainer, module, None)
            )
        self._policy = policy if self._obstacle is None else "average"
        if self._policy == "recalibrate" and self._norms:
            self._preprocessing = observe(trainer, self._preprocessing).preprocessing

    def follow_freezing(self, module: nn.Module) -> list[Tensor]:
        """Note which layers are frozen, and return the buffers to average with the weights."""
        frozen = [name for name in self._norms if is_frozen(module.get_submodule(name))]
        if frozen != self._frozen:
            self.reset()
            self._frozen = frozen
        return list(statistics_of(module, frozen).values()) if self._policy == "average" else []

    def is_due(self, trainer: Trainer, num_updates: int) -> bool:
        """Return whether the estimates are out of date and can be recomputed now."""
        return (
            self.is_stale(num_updates)
            and trainer.state.fn == TrainerFn.FITTING
            and not trainer.interrupted  # other ranks may not come
            and trainer.train_dataloader is not None
            and bool(batch_norms(trainer.lightning_module, self._frozen))
        )

    def is_stale(self, num_updates: int) -> bool:
        """Return whether estimates are needed, and are missing or those of an earlier average."""
        has_layers = any(name not in self._frozen for name in self._norms)
        return self._policy == "recalibrate" and has_layers and self.num_updates != num_updates

    def refresh(self, trainer: Trainer, num_updates: int) -> None:
        """Recompute the estimates if due, on all ranks and with the average in place."""
        if self.is_due(trainer, num_updates):
            loader: DataLoader[Any] = trainer.train_dataloader  # type: ignore[assignment]  # a single one, see `attach`
            batches = spread_batches(trainer, loader, self._num_batches)
            self.values = estimate_statistics(trainer, batches, self._frozen)
            average_over_ranks(list(self.values.values()), trainer)
            self.num_updates = num_updates

    def describe(self, module: nn.Module) -> MessageLike:
        """Return the clause of the start message that says where the statistics come from, if there are any."""
        if all(map(is_frozen, batch_norms(module).values())):
            return ""
        policies: dict[str, MessageLike] = {
            "recalibrate": "recomputed" + detail(f" from up to {self._num_batches} extra batches"),
            "average": "averaged, too",
            "keep": "those of the last step",
        }
        reason = "" if self._obstacle is None else f", because {self._obstacle}"
        if isinstance(self._obstacle, NeedsLossFunction):  # an argument of the monitors only
            reason = ", because `training_step` has effects that an extra pass could not undo"
        return "; batch statistics " + policies[self._policy] + detail(reason)

    def state_dict(self) -> dict[str, Any]:
        """Return the estimates, and what they hold for."""
        return {
            "statistics": self.values,
            "statistics_of": self.num_updates,
            "frozen_norms": self._frozen,
            **({"preprocessing": sorted(self._preprocessing)} if self._preprocessing else {}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.values = dict(state["statistics"])
        self.num_updates = state["statistics_of"]
        self._frozen = list(state.get("frozen_norms", ()))
        self._preprocessing = set(state.get("preprocessing", ()))
