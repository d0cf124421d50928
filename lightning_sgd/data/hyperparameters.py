"""Let a model and a data module have hyperparameters of the same name."""

from __future__ import annotations

from typing import Any

from lightning.pytorch import LightningModule
from lightning.pytorch.core.mixins.hparams_mixin import HyperparametersMixin

from lightning_sgd._lightning.modules import (
    UNLOGGED_HYPERPARAMETERS,
    attached_trainer,
    logs_hyperparameters,
)
from lightning_sgd._lightning.namespaces import is_instance


class DistinctHyperparameters(HyperparametersMixin):
    """Avoid the error that Lightning raises when it logs a name with two values, such as two seeds."""

    @property
    def hparams_initial(self) -> Any:
        """The hyperparameters to log. Those that clash start with ``data/`` or, failing that, ``model/``."""
        own = super().hparams_initial
        if is_instance(self, LightningModule):
            prefix = "model"
            other = getattr(attached_trainer(self), "datamodule", None)
            if isinstance(other, DistinctHyperparameters):
                return own
        else:
            prefix = "data"
            other = getattr(getattr(self, "trainer", None), "lightning_module", None)
        if other is None or not logs_hyperparameters(other):
            return own
        theirs = other.hparams_initial
        for name in (own.keys() & theirs.keys()) - UNLOGGED_HYPERPARAMETERS:
            if type(theirs[name]) is not type(own[name]) or theirs[name] != own[name]:
                own[f"{prefix}/{name}"] = own.pop(name)
        return own
