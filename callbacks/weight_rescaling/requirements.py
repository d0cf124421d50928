"""Refuse trainings in which norms cannot be set."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch.nn.parameter import is_lazy
from torch.optim import LBFGS, SGD, Optimizer

from lightning_sgd._inputs.validation import Words, expect, warn_outside_intended_use
from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._lightning.plugins import is_weight_averaging
from lightning_sgd._run.protocols import refuse_cut_gradients
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks.tail_averaging import TailAveraging
from lightning_sgd.callbacks.trajectory_regularization import TrajectoryRegularization
from lightning_sgd.callbacks.weight_rescaling.rescaled_optimizer import KNOWN_STATES, Settings
from lightning_sgd.optimizers.ml_bfgs.ml_bfgs import MLBFGS
from lightning_sgd.optimizers.stages import StagedOptimizer
from lightning_sgd.strategies._averaging.parameter_averaging import ParameterAveragingStrategy
from lightning_sgd.strategies.overlap_local_sgd import OverlapLocalSGDStrategy

_REMEMBERING = (StagedOptimizer, MLBFGS, LBFGS, TrajectoryRegularization, OverlapLocalSGDStrategy)
"""Plug-ins that compare weights with those of earlier steps, whose norms were others."""


def refuse_training(trainer: Trainer, module: LightningModule, settings: Settings) -> None:
    """Refuse what is known before the first batch."""
    remedy = "Use a strategy such as `ddp`, or weight decay."
    refuse_sharded_model(module, "WeightRescaling", remedy)
    refuse_cut_gradients(trainer, "WeightRescaling", remedy)
    expect(
        not any(map(is_lazy, module.parameters())),
        "model",
        "initialized for WeightRescaling",
        Words("lazy layers"),
        "Run one forward pass first, or give the layers their sizes.",
    )
    _refuse_steps(module)
    if settings.target is None:  # nothing is changed
        return
    plugins = (*trainer.optimizers, *trainer.callbacks, trainer.strategy)  # type: ignore[attr-defined]  # set by a connector
    for plugin in plugins:
        if isinstance(plugin, _REMEMBERING):
            raise ValueError(
                "Expected plug-ins used with WeightRescaling to keep no weights of earlier steps, got "
                f"{type(plugin).__name__}. Remove one of them."
            )
    for optimizer in trainer.optimizers:
        _refuse_optimizer(optimizer, settings)
    expect(
        settings.target != "equilibrium"
        or not isinstance(trainer.strategy, ParameterAveragingStrategy),
        "target",
        f"other than 'equilibrium' with {type(trainer.strategy).__name__}, which does not synchronize gradients",
        settings.target,
        "Give a number, or use a strategy such as `ddp`.",
    )


def warn_of_averaging(trainer: Trainer, own: Callback, every_n_steps: int | None) -> None:
    """Warn if a callback averages weights of different norms without recomputing their running statistics."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    for other in callbacks[: callbacks.index(own)] if every_n_steps == 1 else callbacks:
        if is_weight_averaging(other) or (
            isinstance(other, TailAveraging) and other.batch_norm != "recalibrate"
        ):
            warn_outside_intended_use(
                f"{type(other).__name__} averages weights of different norms, which the running statistics will not "
                "match. List WeightRescaling(every_n_steps=1) before it, or use "
                "TailAveraging(batch_norm='recalibrate')."
            )


def _refuse_steps(module: LightningModule) -> None:
    """Refuse modules that have no step which can be run with a batch to look at."""
    is_automatic = module.automatic_optimization
    expect(
        is_automatic or is_overridden("validation_step", module),
        "validation_step",
        "defined with manual optimization",
        Words("a module without it"),
        "WeightRescaling calls it to find the layers, because `training_step` would update the weights.",
    )
    takes_iterator = is_param_in_hook_signature(
        module.training_step, "dataloader_iter", explicit=True
    )
    expect(
        not takes_iterator,
        "training_step",
        "one that takes a batch for WeightRescaling",
        Words("one that takes an iterator"),
        "Write training_step(self, batch, batch_idx).",
    )


def _refuse_optimizer(optimizer: Optimizer, settings: Settings) -> None:
    name = type(optimizer).__name__
    has_known_states = isinstance(optimizer, KNOWN_STATES)
    expect(
        settings.momentum == "keep" or has_known_states,
        "momentum",
        f"'keep' with {name}",
        settings.momentum,
        "Other values require torch's SGD, Adam or AdamW.",
    )
    expect(
        not settings.lr_compensation or has_known_states,
        "lr_compensation",
        f"False with {name}",
        settings.lr_compensation,
        "It requires torch's SGD, Adam or AdamW.",
    )
    is_sgd = isinstance(optimizer, SGD)
    expect(
        settings.target != "equilibrium" or is_sgd,
        "target",
        f"other than 'equilibrium' with {name}",
        settings.target,
        "The equilibrium is known only for torch's SGD. Pass a number instead.",
    )


def refuse_decay(decays: Iterable[float], optimizer: Optimizer, settings: Settings) -> None:
    """Refuse weight decay where it is not wanted or cannot be taken off, and its lack where the norm depends on it."""
    found = list(decays)
    largest = max(found, default=0.0)
    remedy = "Give these layers a parameter group with `weight_decay` 0."
    if settings.weight_decay == "refuse":
        expect(largest == 0, "weight_decay", "0 for rescaled layers", largest, remedy)
    # ZeroRedundancyOptimizer and wrappers of its kind make steps by the groups of another optimizer inside.
    inner: Any = getattr(optimizer, "optim", None)
    if isinstance(inner, Optimizer) and settings.weight_decay == "off":
        expected = f"0 for rescaled layers with {type(optimizer).__name__}"
        expect(largest == 0, "weight_decay", expected, largest, remedy)
    if settings.target == "equilibrium":
        expect(
            min(found, default=1.0) > 0,
            "weight_decay",
            "above 0 in the optimizer for `target='equilibrium'`, which is derived from it",
            min(found, default=1.0),
            "Try 5e-4, or give `target` a number.",
        )
