"""Private state and hooks of modules, data modules and loggers."""

from __future__ import annotations

from typing import Any, cast

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.core.mixins.hparams_mixin import HyperparametersMixin
from lightning.pytorch.loggers import CSVLogger, Logger, TensorBoardLogger

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import assign, require

UNLOGGED_HYPERPARAMETERS = frozenset({"_class_path"})
"""Hyperparameters that LightningCLI adds, and that Lightning leaves out when it logs them."""


def attached_trainer(module: LightningModule | None) -> Trainer | None:
    """Return the trainer of a module, or ``None`` where ``module.trainer`` would raise."""
    return None if module is None else cast("Trainer | None", require(module, "_trainer"))


def is_compiled(module: object) -> bool:
    """Return whether this is a LightningModule that the Trainer received through ``torch.compile``."""
    return is_instance(module, LightningModule) and require(module, "_compiler_ctx") is not None


def before_batch_transfer(module: LightningModule, batch: Any) -> Any:
    """Run ``on_before_batch_transfer`` of the module or its data module on a training batch."""
    return require(module, "_on_before_batch_transfer")(batch, dataloader_idx=0)


def logs_hyperparameters(owner: HyperparametersMixin) -> bool:
    """Return whether Lightning sends the hyperparameters of a module or data module to the loggers."""
    return bool(require(owner, "_log_hyperparams"))


def logger_prefix(logger: CSVLogger) -> str:
    """Return the ``prefix`` that the logger was given."""
    return str(require(logger, "_prefix"))


def prefixed_key(logger: Logger, key: str) -> str:
    """Return a key as a logger with a ``prefix`` names its metrics."""
    prefix = getattr(logger, "_prefix", "")
    return f"{prefix}-{key}" if prefix else key


def rename_logger(logger: CSVLogger | TensorBoardLogger, name: str) -> None:
    """Make a logger write to the next free version under another name."""
    assign(logger, "_name", name)
    assign(logger, "_version", None)
    assign(logger, "_experiment", None)
