"""What the Trainer has chosen for its strategy and precision plugin."""

from __future__ import annotations

from typing import cast

from lightning.fabric.plugins import ClusterEnvironment
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy, Strategy

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import assign, require

AFTER_CLOSURE_HOOK = "_after_closure"
"""Method of a precision plugin that is called with module and optimizer between the backward pass and the update."""

CLIPPING_HOOK = "_clip_gradients"
"""The part of it that calls ``configure_gradient_clipping``; it also takes the Trainer's threshold and algorithm."""


def cluster_environment(trainer: Trainer) -> ClusterEnvironment:
    """Return the environment for which Lightning installs signal handlers; the strategy may hold another."""
    connector = require(trainer, "_accelerator_connector")
    return cast("ClusterEnvironment", require(connector, "cluster_environment"))


def requested_devices(trainer: Trainer) -> object:
    """Return the Trainer's ``devices`` before a strategy's own devices override it; ``"auto"`` is 1 on the CPU."""
    return require(require(trainer, "_accelerator_connector"), "_devices_flag")


def syncs_batchnorm(strategy: Strategy) -> bool:
    """Return whether the strategy converts batch normalization, as with ``sync_batchnorm=True``."""
    return is_instance(strategy, ParallelStrategy) and require(strategy, "_layer_sync") is not None


def keep_batchnorm(strategy: ParallelStrategy) -> None:
    """Keep the strategy from converting batch normalization; call this before its ``setup``."""
    assign(strategy, "_layer_sync", None)


def ddp_comm_state(strategy: Strategy) -> object:
    """Return the state of DDP's communication hook; ``None`` if there is none."""
    return require(strategy, "_ddp_comm_state") if is_instance(strategy, DDPStrategy) else None


def unscales_itself(optimizer: object) -> bool:
    """Return whether Lightning leaves a GradScaler's factor in the gradients, as it does for fused optimizers."""
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))


def is_weight_averaging(callback: object) -> bool:
    """Return whether a callback is a ``WeightAveraging``; by name, since only Lightning 2.6 and later have it."""
    return any(cls.__name__ == "WeightAveraging" for cls in type(callback).__mro__)
