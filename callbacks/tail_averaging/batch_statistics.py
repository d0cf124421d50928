"""Estimate the statistics of batch normalisation anew, for weights that no batch has seen in training."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from typing import Any, Literal, TypeAlias

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader

from lightning_sgd._run._message import detail
from lightning_sgd._run.observer import observe
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.devices import seed_torch
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.callbacks._monitoring.extra_batches import (
    NeedsLossFunction,
    evaluate_layers,
    forward_pass,
    obstacle_to_extra_batches,
    side_effect_free,
    spread_batches,
)
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks.tail_averaging.averaged_weights import (
    average_over_ranks,
    named_tensors,
)

BatchNormPolicy: TypeAlias = Literal["recalibrate", "average", "keep"]

STATISTICS = ("running_mean", "running_var")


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
        self._norms, self._num_batches, self._obstacle = (
            list(batch_norms(module)),
            num_batches,
            None,
        )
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
            module = trainer.lightning_module
            self.values = estimate_statistics(trainer, module, self._num_batches, self._frozen)
            self.num_updates = num_updates

    def describe(self, module: nn.Module) -> str:
        """Return the clause of the start message that says where the statistics come from, if there are any."""
        if all(map(is_frozen, batch_norms(module).values())):
            return ""
        how = {
            "recalibrate": "recomputed" + detail(f" from up to {self._num_batches} extra batches"),
            "average": "averaged, too",
            "keep": "those of the last step",
        }[self._policy]
        reason = "" if self._obstacle is None else f", because {self._obstacle}"
        if isinstance(self._obstacle, NeedsLossFunction):  # an argument of the monitors only
            reason = ", because `training_step` has effects that an extra pass could not undo"
        return "; batch statistics " + how + detail(reason)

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
        self.values, self.num_updates = dict(state["statistics"]), state["statistics_of"]
        self._frozen = list(state.get("frozen_norms", ()))
        self._preprocessing = set(state.get("preprocessing", ()))


def batch_norms(module: nn.Module, frozen: Collection[str] = ()) -> dict[str, _BatchNorm]:
    """Return the batch norm layers that have running statistics and are not named in ``frozen``."""
    return {
        name: part
        for name, part in module.named_modules()
        if isinstance(part, _BatchNorm) and part.running_mean is not None and name not in frozen
    }


def is_frozen(layer: nn.Module) -> bool:
    """Return whether a forward pass leaves the running statistics unchanged."""
    if not isinstance(layer, _BatchNorm):  # replaced during the run, as by a FrozenBatchNorm2d
        return True
    return not (layer.training and layer.track_running_stats) or layer.momentum == 0


def statistics_of(module: nn.Module, frozen: Collection[str] = ()) -> dict[str, Tensor]:
    """Return the means and variances that batch normalisation keeps, by name."""
    return {
        f"{name}.{key}".removeprefix("."): getattr(layer, key)
        for name, layer in batch_norms(module, frozen).items()
        for key in STATISTICS
    }


def estimate_statistics(
    trainer: Trainer, module: LightningModule, num_batches: int, frozen: Collection[str] = ()
) -> dict[str, Tensor]:
    """Estimate means and variances at the present weights, by forward passes of training batches.

    Each is the mean over the batches, as ``torch.optim.swa_utils.update_bn`` computes it. The module has the mode of
    training, but dropout is off, as where the statistics are used. Nothing else is changed, random states included.

    Args:
        trainer: In training, on all ranks.
        module: The module.
        num_batches: Number of batches, shared out over the ranks; at most one epoch.
        frozen: Names of layers that keep their statistics.
    """
    loader: DataLoader[Any] = trainer.train_dataloader  # type: ignore[assignment]  # a single one, see the caller
    devices = training_devices(trainer)
    with random_states_kept(devices), side_effect_free(module, train_mode=True, loader=loader):
        evaluate_layers(module)
        # Augmentation is the same every time, so that a resumed training finds the same statistics.
        seed_torch(trainer.global_rank, devices)
        for layer in batch_norms(module, frozen).values():
            # Without momentum a layer averages over all batches, and the first one replaces the old statistics. They
            # are not reset, so that a layer which these batches skip keeps them.
            layer.get_buffer("num_batches_tracked").zero_()
            layer.momentum, layer.training = None, True
        with closing(spread_batches(trainer, loader, num_batches)) as batches:
            for batch in batches:
                forward_pass(trainer, module, batch)
        found = {name: x.detach().clone() for name, x in statistics_of(module, frozen).items()}
    average_over_ranks(list(found.values()), trainer)
    return found
